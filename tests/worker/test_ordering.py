"""Are the messages of a group handled in order and one at a time, and groups in parallel?"""

from __future__ import annotations

import itertools

import pytest

from tests.worker.harness import WorkerHarness
from tests.worker.traces import Trace, by_group


@pytest.fixture(scope="module")
def at_work(lasting_stage: WorkerHarness) -> WorkerHarness:
    """A stage whose worker handles three messages at once, of two queues."""
    lasting_stage.add_queue(f"{lasting_stage.queue}.second")
    lasting_stage.start_worker("--concurrency", 3, queues=lasting_stage.config.queues)
    return lasting_stage


def test_failure_12_several_workers_never_have_two_messages_of_a_group_at_once(
    harness: WorkerHarness,
) -> None:
    groups, count = ("g1", "g2", "g3"), 20
    harness.configure(VISIBILITY_TIMEOUT=60)
    # More hands than groups; each failure makes room for another process.
    harness.start_worker("--processes", 2, "--concurrency", 2)
    harness.start_worker("--processes", 2)
    harness.wait_for_processes(4)
    for n in range(count):
        topic = ("note", "fail.async", "note.async", "fail")[n % 4]
        for group in groups:
            harness.publish(topic, group, n=n, times=1)

    ended = by_group(harness.wait_for_ended(len(groups) * count))

    started = by_group(harness.traces.all("started"))
    failed = by_group(harness.traces.all("message_failed"))
    for group in groups:
        assert [trace.n for trace in ended[group]] == list(range(count))
        assert_one_at_a_time(started[group], [*ended[group], *failed[group]])
        assert {trace.crashes for trace in started[group]} == {0}
    harness.wait_until_drained()
    assert harness.snapshot().counters["acked"] == len(groups) * count


def assert_one_at_a_time(started: list[Trace], ended: list[Trace]) -> None:
    """Expect each delivery to have ended before the next one starts."""
    ends = {trace.token: trace.at for trace in ended}
    for before, after in itertools.pairwise(started):
        assert ends[before.token] <= after.at, (before, after)


def test_sync_handlers_run_in_parallel_one_of_them_in_the_main_thread(
    at_work: WorkerHarness, group: str
) -> None:
    for number in range(3):
        at_work.publish("meet", f"{group}.{number}", parties=3)

    met = at_work.wait_for_ended(3, topic="meet")

    assert len({trace.thread for trace in met}) == 3
    are_main = [trace.is_main for trace in at_work.traces.all("started", topic="meet")]
    assert sorted(are_main) == [False, False, True]


def test_async_handlers_run_in_parallel_on_one_event_loop_whatever_their_queue(
    at_work: WorkerHarness, group: str
) -> None:
    for number, queue in enumerate([*at_work.config.queues, ""]):
        at_work.publish("meet.async", f"{group}.{number}", queue=queue, parties=3)

    met = at_work.wait_for_ended(3, topic="meet.async")

    assert len({trace.thread for trace in met}) == 1


def test_a_waiting_async_handler_does_not_hold_up_a_sync_one(
    at_work: WorkerHarness, group: str
) -> None:
    at_work.publish("gate.async", group, gate=group)
    at_work.wait_for_started(group=group)

    at_work.publish("note", f"{group}.other")

    at_work.wait_for_ended(group=f"{group}.other")
    at_work.open_gate(group)
    at_work.wait_for_ended(group=group)


def test_what_the_project_has_loaded_is_left_alone_by_the_collector(
    at_work: WorkerHarness, group: str
) -> None:
    at_work.publish("collector", group)

    [trace] = at_work.wait_for_ended(group=group)

    assert trace.left_alone > 10_000 > trace.seen
