"""Tests that a topic's pause applies to every shard."""

from __future__ import annotations

import pytest

from groupqueue import get_queue, handler, publish, registry
from groupqueue.testing import run_until_empty
from tests.shards.conftest import Configure, group_in_shard, reshard


def test_pause_survives_resharding_and_leaves_nothing_on_a_retired_shard(
    configure: Configure, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    handled: list[str] = []
    handler("crm")(lambda delivery: handled.append(delivery.group))
    groups = [group_in_shard(shard, of=3) for shard in range(3)]
    for group in groups[:2]:
        publish("crm", 1, group=group)
    get_queue().pause_topic("crm")
    run_until_empty()

    reshard(3)
    configure(3)
    publish("crm", 1, group=groups[2])
    run_until_empty()
    assert ([pause.groups for pause in get_queue().snapshot().paused_topics], handled) == ([3], [])

    reshard(1)
    configure(1)
    get_queue().resume_topic("crm")
    reshard(3)
    configure(3)
    run_until_empty()
    assert sorted(handled) == sorted(groups)
    assert not get_queue().check_integrity().faults
