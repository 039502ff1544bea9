"""Tests that messages run in order within a group and in parallel across groups."""

from __future__ import annotations

import itertools

import pytest

from tests.worker.harness import WorkerHarness
from tests.worker.traces import Trace, by_group


@pytest.fixture(scope="module")
def live_harness(shared_harness: WorkerHarness) -> WorkerHarness:
    """A harness whose worker serves two queues with a concurrency of 3."""
    shared_harness.add_queue(f"{shared_harness.queue}.second")
    shared_harness.start_worker("--concurrency", 3, queues=shared_harness.config.queues)
    return shared_harness


@pytest.mark.failure_mode(row=12)
@pytest.mark.quick
def test_messages_of_a_group_are_handled_one_at_a_time_across_workers(
    harness: WorkerHarness,
) -> None:
    groups, count = ("g1", "g2", "g3"), 20
    harness.configure(VISIBILITY_TIMEOUT=60)
    # There are more threads than groups, so each failure lets another process take over.
    harness.start_worker("--processes", 2, "--concurrency", 2)
    harness.start_worker("--processes", 2)
    harness.wait_for_processes(4)
    for n in range(count):
        topic = ("note", "fail.async", "note.async", "fail")[n % 4]
        for group in groups:
            harness.publish(topic, group, n=n, times=1)

    ended = by_group(harness.wait_for_ended(len(groups) * count))

    started = by_group(harness.traces.all("started"))
    failed = by_group(harness.traces.wait_for("message_failed", len(groups) * count // 2))
    for group in groups:
        assert [trace.n for trace in ended[group]] == list(range(count))
        assert_one_at_a_time(started[group], [*ended[group], *failed[group]])
        assert {trace.crashes for trace in started[group]} == {0}
    harness.wait_until_drained()
    assert harness.snapshot().counters["acked"] == len(groups) * count


def assert_one_at_a_time(started: list[Trace], ended: list[Trace]) -> None:
    """Assert that each delivery ended before the next one started."""
    ends = {trace.token: trace.at for trace in ended}
    for before, after in itertools.pairwise(started):
        assert ends[before.token] <= after.at, (before, after)


def test_sync_handlers_run_in_parallel_on_the_main_thread_and_other_threads(
    live_harness: WorkerHarness, group: str
) -> None:
    for number in range(3):
        live_harness.publish("barrier", f"{group}.{number}", parties=3)

    ended = live_harness.wait_for_ended(3, topic="barrier")

    assert len({trace.thread for trace in ended}) == 3
    are_main = [trace.is_main for trace in live_harness.traces.all("started", topic="barrier")]
    assert sorted(are_main) == [False, False, True]


def test_async_handlers_share_one_event_loop(live_harness: WorkerHarness, group: str) -> None:
    for number, queue in enumerate([*live_harness.config.queues, ""]):
        live_harness.publish("barrier.async", f"{group}.{number}", queue=queue, parties=3)

    ended = live_harness.wait_for_ended(3, topic="barrier.async")

    assert len({trace.thread for trace in ended}) == 1


def test_async_handler_does_not_block_sync_handler(live_harness: WorkerHarness, group: str) -> None:
    live_harness.publish("gate.async", group, gate=group)
    live_harness.wait_for_started(group=group)

    live_harness.publish("note", f"{group}.other")

    live_harness.wait_for_ended(group=f"{group}.other")
    live_harness.open_gate(group)
    live_harness.wait_for_ended(group=group)


def test_objects_created_at_startup_are_excluded_from_garbage_collection(
    live_harness: WorkerHarness, group: str
) -> None:
    live_harness.publish("collector", group)

    [trace] = live_harness.wait_for_ended(group=group)

    assert trace.frozen > 10_000 > trace.seen
