"""Tests for retrying a group immediately and for purging messages up to a cutoff."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from groupqueue import Outgoing, get_queue, publish, publish_many
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.exceptions import InvalidArgument
from support.servers import wait_for_next_ms
from tests.management.conftest import QueueHelper, Terminal, run_cli
from tests.shards.conftest import group_in_shard, reshard


@pytest.fixture(autouse=True)
def _check_integrity(helper: QueueHelper, settings: Any) -> Iterator[None]:
    yield
    assert not get_queue().check_integrity().faults


@pytest.mark.parametrize("arrival", ["fair", "front"])
def test_retry_moves_group_to_front_of_its_tier(
    helper: QueueHelper, settings: Any, arrival: str
) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"ARRIVAL": arrival}}
    helper.halt("halted")
    helper.park("parked")
    helper.publish("due")
    lease = helper.claim()
    publish("note", 1, group="ahead", on_commit=False)
    helper.transport.nack(lease, 0, error="boom")

    for group, failures in [("halted", 0), ("parked", 1), ("due", 1)]:
        assert run_cli("retry", group).code == 0
        assert not helper.queue.check_integrity().faults
        lease = helper.claim()
        assert (lease.group, lease.failures) == (group, failures)
        assert not helper.queue.retry(group)
    assert not helper.queue.retry("ahead")


def test_retry_does_not_affect_paused_groups_or_delayed_messages(helper: QueueHelper) -> None:
    helper.park("paused")
    helper.queue.pause("paused")
    publish("note", 1, group="held", delay=600, hold=True, on_commit=False)

    assert not any(map(helper.queue.retry, ("paused", "held", "empty")))


def test_retry_applies_to_in_progress_messages_of_concurrent_group(helper: QueueHelper) -> None:
    ids = [publish("note", n, group="wide", width=2, on_commit=False) for n in range(3)]
    helper.transport.settle(Settlement.halt(helper.claim(), "why", "boom"))
    helper.transport.nack(helper.claim(), 600, error="boom")

    assert run_cli("retry", "wide", "--json").document["id"] == ids[0]
    assert [helper.claim().id, helper.claim().id] == ids[:2]


@pytest.mark.parametrize("width", [None, 3])
@pytest.mark.parametrize("later", [0, 1, 50])
def test_purge_keeps_messages_published_after_cutoff(
    helper: QueueHelper, later: int, width: int | None
) -> None:
    publish_many([Outgoing("note", "old", group="g", width=width)] * 5, on_commit=False)
    call = calls.operations.purge_to_cutoff(
        helper.queue.prefix, "g", helper.queue.explain("g").cutoff
    )
    helper.transport.ack(helper.claim())
    helper.claim()
    publish_many([Outgoing("note", n, group="g") for n in range(later)], on_commit=False)

    assert [helper.queue.perform(call), helper.queue.perform(call)] == [4, 4]
    assert helper.waiting("g") == list(range(later))
    assert bool(helper.transport.claim("worker", 60)) == bool(later)


@pytest.mark.parametrize("head", ["running", "failed", "timed out", "crashed"])
@pytest.mark.parametrize("is_public", [False, True])
def test_only_an_operators_purge_of_a_failed_head_pauses_the_group(
    helper: QueueHelper, head: str, *, is_public: bool
) -> None:
    queue = helper.queue
    helper.publish("g")
    lease = helper.claim()
    if head == "failed":
        helper.transport.nack(lease, 600, error="")
    elif head == "timed out":
        helper.transport.settle(Settlement.crash(lease, 600, "timed out"))
    elif head == "crashed":
        helper.client.delete(f"{queue.prefix}:lock:g")
    cutoff = queue.explain("g").cutoff
    helper.publish("g")

    if is_public:
        assert queue.purge("g", cutoff=cutoff) == 1
    else:
        queue.perform(calls.operations.purge_to_cutoff(queue.prefix, "g", cutoff, kept_ids=set()))

    assert bool(queue.explain("g").group.held_since) == (head != "running" and not is_public)


def test_purge_skips_a_group_that_was_redriven_after_the_cutoff(
    helper: QueueHelper,
) -> None:
    helper.dead_letter("g", "redriven")
    helper.publish("g", 1, 2)
    publish("note", 1, group="other", delay=600, hold=True, on_commit=False)
    cutoffs = {group: helper.queue.explain(group).cutoff for group in ("g", "other")}
    helper.transport.ack(helper.claim())
    helper.queue.redrive()

    assert [helper.queue.purge(group, cutoff=upto) for group, upto in cutoffs.items()] == [0, 1]
    assert helper.waiting("g") == ["redriven", 2]
    assert helper.queue.scheduled().total == 0
    with pytest.raises(InvalidArgument):
        helper.queue.purge("g", cutoff="")


def test_purge_keeps_messages_claimed_after_cutoff(helper: QueueHelper) -> None:
    cutoffs = []
    for number in range(2):
        publish("note", number, group="g", width=2, on_commit=False)
        cutoffs.append(helper.queue.explain("g").cutoff)
        helper.claim()
        cutoffs.append(helper.queue.explain("g").cutoff)

    assert [helper.queue.purge("g", cutoff=upto) for upto in cutoffs] == [0, 0, 0, 2]


def test_purge_with_a_cutoff_from_before_resharding_deletes_nothing(
    helper: QueueHelper, settings: Any
) -> None:
    group = group_in_shard(1, 2)
    helper.halt(group)
    cutoff = helper.queue.explain(group).cutoff
    reshard(2)
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"SHARDS": 2}}

    assert helper.queue.retry(group)
    assert helper.queue.purge(group, cutoff=cutoff) == 0
    assert helper.queue.purge(group, cutoff=helper.queue.explain(group).cutoff) == 1


def confirm_after(monkeypatch: pytest.MonkeyPatch, change: Callable[[], object]) -> None:
    class SlowUser(Terminal):
        def readline(self, *_: object) -> str:
            change()
            return "y\n"

    monkeypatch.setattr(sys, "stdin", SlowUser())


def test_release_ignores_leases_acquired_during_prompt(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish_many([Outgoing("note", 1, group="g", width=3)] * 3, on_commit=False)
    helper.claim()
    helper.claim()
    confirm_after(monkeypatch, helper.claim)

    assert run_cli("release", "g").code == 0
    assert helper.queue.explain("g").group.in_flight == 1


def test_resume_job_ignores_groups_halted_during_prompt(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    helper.halt("shown")
    wait_for_next_ms(helper.client)
    confirm_after(monkeypatch, lambda: helper.halt("later"))

    assert run_cli("resume", "--all", "--background").code == 0
    [job] = helper.queue.jobs()
    assert [view.group for view in helper.queue.halted(job.request.filter)] == ["shown"]


def test_purge_keeps_messages_published_during_prompt(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    helper.publish("g")
    confirm_after(monkeypatch, lambda: helper.publish("g", "later"))

    assert run_cli("purge", "g").code == 0
    assert helper.waiting("g") == ["later"]
    assert run_cli("log", "--json").document["actions"][0]["count"] == 1


def test_interrupted_resume_logs_number_of_resumed_groups(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(_: float) -> None:
        raise KeyboardInterrupt

    helper.halt("a")
    helper.halt("b")
    with monkeypatch.context() as patch:
        patch.setattr("groupqueue.transport.flows.time", SimpleNamespace(sleep=interrupt))
        assert run_cli("resume", "--all", "--per-second", 1, "--yes").code == 1

    assert helper.queue.audit_log()[0].count == 1


def test_purge_warns_about_scheduled_messages_that_remain(helper: QueueHelper) -> None:
    publish("note", 1, group="later", delay=60, on_commit=False)
    publish("note", 1, group="held", delay=60, hold=True, on_commit=False)

    assert "scheduled" in run_cli("purge", "later", "--yes").stderr
    assert run_cli("purge", "held", "--yes").stderr == ""
