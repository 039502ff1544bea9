"""Does data that a release has stored open whole in today's code, and drain in order?"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

import pytest
import redis

from groupqueue import get_queue, publish
from groupqueue.testing import run_until_empty
from tests.promises.stored import SCHEMA_1, SCHEMA_2, handled, restore
from tests.shards.conftest import reshard


@pytest.mark.parametrize(("file", "shards"), [(SCHEMA_1, 1), (SCHEMA_2, 4)])
def test_stored_data_is_sound_and_tells_what_was_stored(
    default_client: redis.Redis, settings, file: Path, shards: int
) -> None:
    restore(default_client, file)
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"SHARDS": shards}}
    queue = get_queue()

    assert queue.audit().faults == ()
    found = {group: queue.explain(group) for group in STATES}
    assert {group: (each.state, each.group.depth) for group, each in found.items()} == STATES
    assert found["halted"].group.held_reason == "max_attempts"
    assert found["paused"].group.held_reason == "waiting for the supplier"
    assert found["retried"].group.last_error == "OSError: busy"
    assert found["leased"].holder["host"] == "old"
    assert found["rated"].group.rate == "1/h"
    assert "2 of its messages are to be set aside" in found["doomed"].reason
    wide = found["wide"].group
    assert (wide.width, wide.in_flight, wide.started, wide.halted) == (4, 1, 3, 1)
    assert [message.payload for message in queue.peek("waiting").messages] == [
        {"n": 1},
        {"n": 2},
        {"n": 3},
    ]
    assert [(message.group, message.is_held) for message in queue.scheduled().messages] == [
        ("scheduled", False),
        ("held", True),
    ]
    letters = queue.dead_letters().letters
    assert [(letter.group, letter.reason) for letter in letters] == [
        ("doomed", "max_attempts"),
        ("dead", "rejected"),
        ("dead", "rejected"),
    ]
    snapshot = queue.snapshot()
    assert (snapshot.stopped_reason, snapshot.rate) == ("moving the database", "1000/s:1000")
    assert [worker.id for worker in snapshot.workers] == ["dead-worker"]
    [once] = queue.peek("once").messages
    assert publish("promises.kept", {"n": 1}, group="once", dedup_key="payment-1") == once.id


STATES = {
    "batch": ("leased", 4),
    "dead": ("due", 1),
    "doomed": ("due", 2),
    "expiring": ("due", 2),
    "halted": ("halted", 2),
    "held": ("scheduled", 2),
    "leased": ("leased", 2),
    "once": ("due", 1),
    "paused": ("paused", 2),
    "rated": ("rate-limited", 2),
    "retried": ("parked", 2),
    "scheduled": ("empty", 0),
    "urgent": ("due", 1),
    "waiting": ("due", 3),
    "wide": ("leased", 2),
}


@pytest.mark.parametrize(
    ("file", "shards"), [(SCHEMA_1, 1), (SCHEMA_1, 16), (SCHEMA_2, 4), (SCHEMA_2, 7)]
)
def test_stored_data_drains_whole_and_in_order(
    default_client: redis.Redis, settings, file: Path, shards: int
) -> None:
    # By then the leases of the worker that died have run out, and a message has expired.
    restore(default_client, file, hours_ago=2)
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"SHARDS": shards}}
    if (file, shards) != (SCHEMA_2, 4):
        reshard(shards)
    queue = get_queue()

    assert queue.audit().faults == ()
    assert run_until_empty().processed == 0
    assert queue.start()
    assert all(queue.resume(group) for group in ("halted", "paused", "wide"))
    run_until_empty(advance_parked=True)

    numbers = defaultdict(list)
    for delivery in handled:
        numbers[delivery.group].append(delivery.payload["n"])
    assert sorted(numbers.pop("wide")) == [1, 2, 3, 4, 5]  # of which several go at a time
    assert numbers == {
        "batch": [1, 2, 3, 4],
        "dead": [3],
        "expiring": [1],
        "halted": [1, 2],
        "held": [1, 2],
        "leased": [1, 2],
        "once": [1],
        "paused": [1, 2],
        "rated": [1, 2],
        "retried": [1, 2],
        "scheduled": [1],
        "urgent": [1],
        "waiting": [1, 2, 3],
    }
    assert {(one.group, one.payload["n"]) for one in handled if one.crashes} == {
        ("batch", 1),
        ("leased", 1),
        ("wide", 3),
    }
    assert {(one.group, one.payload["n"]) for one in handled if one.attempt == 2} == {
        ("retried", 1),
        ("wide", 1),
    }

    handled.clear()
    assert queue.redrive() == 5
    run_until_empty()

    for group, expected in {"dead": [1, 2], "doomed": [1, 2, 3]}.items():
        assert [one.payload["n"] for one in handled if one.group == group] == expected
    audit, counters = queue.audit(), dict(queue.snapshot().counters)
    assert (audit.faults, audit.groups, audit.is_complete) == ((), 0, True)
    assert counters == counters | {
        "published": 37,
        "acked": 36,
        "expired": 1,
        "delivered": 48,
        "retried": 2,
        "halted": 2,
        "dead": 5,
        "redriven": 5,
    }
