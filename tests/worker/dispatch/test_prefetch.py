"""Does a worker prefetch while its handlers are quick, and no other worker lose by it?"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Sequence

import pytest

from groupqueue.worker.dispatch import prefetch
from groupqueue.worker.dispatch.prefetch import MOST_PREFETCHED, PrefetchQueue
from groupqueue.worker.in_flight import InFlight
from tests.worker.harness import WorkerHarness
from tests.worker.traces import GIVE_UP_SECONDS, wait_until

QUICK = [f"quick-{number:02d}" for number in range(40)]
BEHIND = [f"behind-{number}" for number in range(MOST_PREFETCHED - 3)]


def a_lease() -> InFlight:
    """A lease that is never looked into."""
    return InFlight(queue=None, lease=None, expires_at=0, renewed_at=0)  # type: ignore[arg-type]


def refuse(waiting: Sequence[InFlight]) -> None:
    """Expect nothing to be handed back."""
    raise AssertionError(f"{len(waiting)} handed back")


def handle(queue: PrefetchQueue, monkeypatch, seconds: float) -> None:
    """Let a handler thread be busy for so long, by the queue's clock."""
    moments = iter((0.0, seconds))
    monkeypatch.setattr(prefetch.time, "monotonic", lambda: next(moments))
    queue.ended(queue.begun())
    monkeypatch.undo()


def test_nothing_is_prefetched_until_handlers_have_been_quick_for_a_while(monkeypatch):
    queue = PrefetchQueue(refuse, threads=1)
    assert queue.spare == 0

    handle(queue, monkeypatch, 0.0001)

    assert 0 < queue.spare < MOST_PREFETCHED
    for _ in range(30):
        handle(queue, monkeypatch, 0.0001)
    assert queue.spare == MOST_PREFETCHED


def test_one_slow_handler_ends_it_at_once(monkeypatch):
    queue = PrefetchQueue(refuse, threads=1)
    for _ in range(30):
        handle(queue, monkeypatch, 0.0001)

    handle(queue, monkeypatch, 0.5)

    assert queue.spare == 0


@pytest.mark.parametrize(("busy", "spare"), [(0, MOST_PREFETCHED), (1, MOST_PREFETCHED), (2, 0)])
def test_nothing_is_prefetched_while_all_threads_are_held_up(monkeypatch, busy, spare):
    queue = PrefetchQueue(refuse, threads=2)
    for _ in range(30):
        handle(queue, monkeypatch, 0.0001)
    now = 0.0
    monkeypatch.setattr(prefetch.time, "monotonic", lambda: now)

    begun_at = [queue.begun() for _ in range(busy)]
    assert queue.spare == MOST_PREFETCHED
    now = prefetch.PATIENCE_SECONDS
    assert queue.spare == spare

    for moment in begun_at:
        queue.ended(moment)
    assert queue.spare == (0 if busy else MOST_PREFETCHED)  # they were slow


def test_what_is_prefetched_can_be_handled_soon(monkeypatch):
    queue = PrefetchQueue(refuse, threads=3)
    for _ in range(60):
        handle(queue, monkeypatch, 0.002)

    assert queue.spare == 12  # of 2 ms each, within 10 ms, the last of them begun before


def test_what_waits_behind_busy_threads_is_handed_back_once_and_in_order():
    handed_back: list[InFlight] = []
    is_done = threading.Event()

    def hand_back(waiting: Sequence[InFlight]) -> None:
        handed_back.extend(waiting)
        is_done.set()

    queue = PrefetchQueue(hand_back, threads=2)
    first, second = a_lease(), a_lease()
    queue.add(first)
    queue.add(second)
    for _ in range(2):
        queue.begun()

    assert is_done.wait(GIVE_UP_SECONDS)
    assert handed_back == [first, second]
    assert queue.take() is None


# In workers ----------------------------------------------------------------------------------

THREADS = 3
SLOW = [f"slow-{number}" for number in range(THREADS)]
# However busy the machine is, handlers are quick.
ALWAYS_QUICK = {"groupqueue.worker.dispatch.prefetch.PREFETCHED_SECONDS": 3600}
ALWAYS_PATIENT = {"groupqueue.worker.dispatch.prefetch.PATIENCE_SECONDS": 3600}


def fill(harness: WorkerHarness) -> None:
    """Publish quick messages, one at a gate for each thread, then quick ones again."""
    harness.publish_numbered("note", QUICK, 2)
    harness.publish_numbered("gate", SLOW, 1)
    harness.publish_numbered("note", BEHIND, 1)


def test_quick_messages_cost_far_fewer_turns_than_there_are(
    valkey_stage: WorkerHarness,
) -> None:
    valkey_stage.config.constants |= ALWAYS_QUICK | ALWAYS_PATIENT
    valkey_stage.publish_numbered("note", QUICK, 10)

    assert valkey_stage.start_worker("--burst", "--concurrency", THREADS).wait() == 0

    ended = valkey_stage.traces.all("ended")
    assert [trace.deliveries for trace in ended] == [1] * 400
    assert valkey_stage.client.info("commandstats")["cmdstat_evalsha"]["calls"] < 300


def test_what_waits_behind_slow_handlers_goes_to_another_worker(harness: WorkerHarness) -> None:
    harness.config.constants |= ALWAYS_QUICK
    fill(harness)
    harness.start_worker("--concurrency", THREADS)
    [pid] = {trace.pid for trace in harness.wait_for_started(THREADS, topic="gate")}

    harness.start_worker("--concurrency", THREADS)

    for group in BEHIND:
        [trace] = harness.wait_for_ended(group=group)
        assert trace.pid != pid
        # It was handed back as if it had never been claimed.
        assert (trace.deliveries, trace.attempt) == (1, 1)


@pytest.mark.long
def test_a_worker_that_comes_late_gets_its_share_of_a_few_groups(harness: WorkerHarness) -> None:
    harness.config.constants |= ALWAYS_QUICK
    for group in QUICK[:16]:
        harness.publish("again", group, to=harness.queue)
    harness.start_worker("--concurrency", THREADS)
    # It takes all of them at once by now.
    [first] = {trace.pid for trace in harness.wait_for_ended(100)}

    harness.start_worker("--concurrency", THREADS)

    def shares() -> Counter[int]:
        return Counter(trace.pid for trace in harness.traces.all("ended"))

    wait_until(lambda: shares().total() - shares()[first] > 30, "a share for the second worker")
    harness.open_gate()


def test_a_worker_that_drains_hands_back_what_it_prefetched(harness: WorkerHarness) -> None:
    harness.config.constants |= ALWAYS_QUICK | ALWAYS_PATIENT
    fill(harness)
    worker = harness.start_worker("--concurrency", THREADS)
    harness.wait_for_started(THREADS, topic="gate")
    harness.wait_until(lambda snapshot: len(snapshot.leased) > THREADS, "leases that wait in line")

    worker.signal()
    worker.wait_for_logged("takes no new messages")
    harness.open_gate()

    assert worker.wait() == 0
    assert not harness.snapshot().leased
    assert harness.start_worker("--burst").wait() == 0
    assert {trace.deliveries for trace in harness.traces.all("ended")} == {1}
    assert harness.backlog() == 0


def test_where_one_crash_is_too_many_nothing_waits_beside_a_running_message(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= ALWAYS_QUICK | ALWAYS_PATIENT
    harness.configure(MAX_CRASHES=1)
    fill(harness)
    harness.start_worker("--concurrency", THREADS)
    harness.wait_for_started(THREADS, topic="gate")

    assert {view.group for view in harness.snapshot().leased} == set(SLOW)
