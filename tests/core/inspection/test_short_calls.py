"""Tests that reading a large queue in short calls gives the whole answer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Flow, Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.inspection.lateness import LateWork, read_late_work
from groupqueue.core.inspection.running_calls import RunningCall, encode_report, read_reports
from groupqueue.core.inspection.snapshot_merging import read_snapshot
from groupqueue.core.inspection.topic_messages import read_unfinished
from groupqueue.core.inspection.trends import read_trend
from groupqueue.core.messages import Lease
from groupqueue.transport.redis import raw_envelope
from tests.management.conftest import QueueHelper
from tests.management.queue_states import now_minute

pytestmark = pytest.mark.slow

TIMEOUT = "HandlerTimeout: 'note' timed out after 1 s"


def run_and_count(helper: QueueHelper, flow: Flow[Any]) -> tuple[Any, int]:
    """Return a flow's result and its number of calls."""
    sent = []

    def perform(call: calls.ScriptCall[Any]) -> Any:
        sent.append(call)
        return helper.queue.perform(call)

    return calls.run_flow(flow, perform, lambda _seconds: None), len(sent)


def add_groups(helper: QueueHelper, name: str, count: int) -> list[str]:
    groups = [f"{name}-{number}" for number in range(count)]
    for chunk in calls.common.chunked(groups, 1000):
        helper.transport.publish_envelopes(
            [raw_envelope(group, b'["note",1]', 2) for group in chunk]
        )
    return groups


def fail_groups(
    helper: QueueHelper, name: str, count: int, settle: Callable[[Lease], Settlement]
) -> list[str]:
    groups = add_groups(helper, name, count)
    for chunk in calls.common.chunked(groups, 400):
        leases = helper.transport.fetch("w", [], len(chunk), visibility=300).leases
        helper.transport.fetch("w", [settle(lease) for lease in leases], 0, visibility=300)
    return groups


def halt(lease: Lease) -> Settlement:
    return Settlement.halt(lease, "max_attempts", TIMEOUT)


def read_late(helper: QueueHelper) -> tuple[LateWork, int]:
    return run_and_count(helper, read_late_work(helper.queue.shards, JSONCodec(), 0, {}))


def test_trend_of_many_topics_has_every_minute(helper: QueueHelper) -> None:
    metrics = {f"topic-{number}": "handled=1" for number in range(100)}
    first_minute = now_minute(helper) - 50
    for minute in range(first_minute, first_minute + 40):
        helper.client.hset(f"{helper.queue.prefix}:work:{minute}", mapping=metrics)  # type: ignore[arg-type]

    trend, call_count = run_and_count(helper, read_trend(helper.queue.shards, 60))

    assert call_count > 1
    assert len({minute.at for minute in trend.minutes}) == 60
    assert [topic.handled for topic in trend.topics] == [40] * 100


def test_many_halted_groups_are_only_all_counted_if_the_backlog_shrinks(
    helper: QueueHelper,
) -> None:
    fail_groups(helper, "halted", 1200, halt)

    growing, growing_calls = run_and_count(helper, read_trend(helper.queue.shards, 60))
    for minute in (now_minute(helper), now_minute(helper) + 1):
        helper.client.hset(f"{helper.queue.prefix}:stats:{minute}", "acked", 5000)
    shrinking, shrinking_calls = run_and_count(helper, read_trend(helper.queue.shards, 60))

    assert (growing.drained_in_seconds, growing_calls) == (None, 1)
    assert shrinking.drained_in_seconds == 0
    assert shrinking_calls > 1


def test_timeouts_are_found_among_many_halted_groups(helper: QueueHelper) -> None:
    fail_groups(helper, "halted", 800, halt)
    retrying = fail_groups(helper, "slow", 60, lambda lease: Settlement.retry(lease, 3600, TIMEOUT))

    work, call_count = read_late(helper)

    assert call_count > 1
    assert sorted(late.view.group for late in work.groups) == sorted(retrying)
    assert {message.group for message in work.failing} == set(retrying)
    assert all(late.is_timed_out and late.failure for late in work.groups)


def test_late_groups_of_a_small_queue_take_one_call(helper: QueueHelper) -> None:
    fail_groups(helper, "slow", 5, lambda lease: Settlement.retry(lease, 3600, TIMEOUT))

    work, call_count = read_late(helper)

    assert (len(work.groups), call_count) == (5, 1)


@pytest.mark.parametrize(
    ("only", "lengths", "leased"),
    [("", (1, 1, 1, 1), 1), ("parked", (0, 0, 1, 0), 1), ("none", (0, 0, 0, 0), 0)],
)
def test_snapshot_can_omit_lists(
    helper: QueueHelper, only: str, lengths: tuple[int, ...], leased: int
) -> None:
    fail_groups(helper, "halted", 1, halt)
    fail_groups(helper, "parked", 1, lambda lease: Settlement.retry(lease, 3600, "Error"))
    add_groups(helper, "due", 2)
    helper.claim()

    snapshot = helper.queue.run(read_snapshot(helper.queue.shards, 20, None, only=only))

    lists = (snapshot.waiting, snapshot.leased, snapshot.parked, snapshot.held)
    assert tuple(map(len, lists)) == lengths
    assert sum(tier.leased for tier in snapshot.tiers) == leased
    assert snapshot.halted == 1


def test_scan_of_a_backlog_that_is_too_large_to_count_stops_with_a_full_list(
    helper: QueueHelper,
) -> None:
    add_groups(helper, "due", 1100)

    def read(queue_messages: int) -> tuple[Any, int]:
        shards, codec = helper.queue.shards, JSONCodec()
        flow = read_unfinished(
            shards, "note", codec, 500, {}, has_halted=False, queue_messages=queue_messages
        )
        return run_and_count(helper, flow)

    unfinished, call_count = read(1100)

    assert (len(unfinished.oldest), unfinished.backlog.total()) == (20, 1100)
    assert call_count < read(0)[1]


def test_only_the_longest_calls_are_decoded_but_all_are_counted(helper: QueueHelper) -> None:
    def beat(worker: str, durations: Sequence[tuple[str, int]]) -> None:
        running = [
            RunningCall(topic=topic, name=topic, groups=("g",), group_count=1, seconds=seconds)
            for topic, seconds in durations
        ]
        report = (len(running), encode_report(running))
        helper.queue.perform(
            calls.worker.heartbeat(
                helper.queue.prefix, worker, {"pid": 1}, retention_ms=60_000, report=report
            )
        )

    def read(name: str) -> dict[str, tuple[int | None, list[float]]]:
        flow = read_reports(helper.queue.shards, helper.queue.snapshot(), name=name, limit=2)
        return {
            worker.id: (report.call_count, [call.seconds for call in report.calls])
            for worker, report in helper.queue.run(flow)
        }

    beat("a", [("mail", 9), ("note", 5), ("note", 1)])
    beat("b", [("note", 7), ("note", 2)])
    beat("silent", [("mail", 60)] * 12)
    helper.client.zadd(f"{helper.queue.prefix}:workers", {"silent": 1})

    assert read("") == {"a": (3, [9]), "b": (2, [7]), "silent": (12, [60] * 10)}
    assert read("note") == {"a": (2, [5]), "b": (2, [7]), "silent": (0, [])}


def test_snapshot_lists_halted_groups_first_although_there_are_many_workers(
    helper: QueueHelper,
) -> None:
    halted = fail_groups(helper, "halted", 20, halt)
    helper.client.hset(
        f"{helper.queue.prefix}:paused", mapping={f"paused-{n}": "paused 1 " for n in range(900)}
    )
    helper.client.zadd(f"{helper.queue.prefix}:workers", {f"w-{n}": 1 for n in range(200)})

    assert {view.group for view in helper.queue.snapshot(limit=20).held} == set(halted)
    assert helper.queue.snapshot(limit=1).halted == 20
