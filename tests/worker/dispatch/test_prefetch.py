"""Tests for prefetching leases without starving other workers."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Sequence
from types import SimpleNamespace

import pytest

from groupqueue.worker.dispatch import prefetch
from groupqueue.worker.dispatch.prefetch import MAX_PREFETCH, PrefetchQueue
from groupqueue.worker.in_flight import InFlight
from tests.worker.harness import WorkerHarness
from tests.worker.traces import TIMEOUT_SECONDS, wait_until

FAST = [f"quick-{number:02d}" for number in range(40)]
BEHIND = [f"behind-{number}" for number in range(MAX_PREFETCH - 3)]


def dummy_lease() -> InFlight:
    return InFlight(queue=None, lease=None, expires_at=0, renewed_at=0)  # type: ignore[arg-type]


def fail_on_release(waiting: Sequence[InFlight]) -> None:
    raise AssertionError(f"{len(waiting)} released")


def occupy_slot(queue: PrefetchQueue) -> InFlight:
    queue._waiting.append(dummy_lease())  # add() would start a thread that reads the clock.
    in_flight = queue.start_next()
    assert in_flight
    return in_flight


def set_clock(monkeypatch, now: float) -> None:
    """Stop the clock that the prefetch module sees, without affecting other modules."""
    monkeypatch.setattr(prefetch, "time", SimpleNamespace(monotonic=lambda: now, sleep=time.sleep))


def handle(queue: PrefetchQueue, monkeypatch, seconds: float) -> None:
    """Simulate a handler call that takes `seconds`."""
    set_clock(monkeypatch, 0.0)
    in_flight = occupy_slot(queue)
    set_clock(monkeypatch, seconds)
    queue.finish(in_flight)
    monkeypatch.undo()


def test_prefetch_grows_with_fast_handlers(monkeypatch):
    queue = PrefetchQueue(fail_on_release, slots=1)
    assert queue.spare == 0

    handle(queue, monkeypatch, 0.0001)

    assert 0 < queue.spare < MAX_PREFETCH
    for _ in range(30):
        handle(queue, monkeypatch, 0.0001)
    assert queue.spare == MAX_PREFETCH


def test_one_slow_handler_stops_prefetch(monkeypatch):
    queue = PrefetchQueue(fail_on_release, slots=1)
    for _ in range(30):
        handle(queue, monkeypatch, 0.0001)

    handle(queue, monkeypatch, 0.5)

    assert queue.spare == 0


@pytest.mark.parametrize(("busy", "spare"), [(0, MAX_PREFETCH), (1, MAX_PREFETCH), (2, 0)])
def test_prefetching_stops_while_all_threads_are_stalled(monkeypatch, busy, spare):
    queue = PrefetchQueue(fail_on_release, slots=2)
    for _ in range(30):
        handle(queue, monkeypatch, 0.0001)
    set_clock(monkeypatch, 0.0)

    running = [occupy_slot(queue) for _ in range(busy)]
    assert queue.spare == MAX_PREFETCH
    set_clock(monkeypatch, prefetch.PREFETCH_TIMEOUT_SECONDS)
    assert queue.spare == spare

    for in_flight in running:
        queue.finish(in_flight)
    assert queue.spare == (0 if busy else MAX_PREFETCH)  # The handlers were slow.


def test_number_of_prefetched_leases_depends_on_handler_duration(monkeypatch):
    queue = PrefetchQueue(fail_on_release, slots=3)
    for _ in range(60):
        handle(queue, monkeypatch, 0.002)

    assert queue.spare == 36  # Twelve leases of just over 2 ms per thread fit in 25 ms.


def test_waiting_thread_wakes_up_when_enough_leases_have_been_taken():
    queue = PrefetchQueue(fail_on_release, slots=1)
    queue._waiting.extend(dummy_lease() for _ in range(3))
    waiter = threading.Thread(target=queue.wait_until_at_most, args=(1, 3600), daemon=True)
    waiter.start()
    wait_until(lambda: queue._low_count == 1, "the thread to wait")

    queue.take()
    assert not queue._is_low.is_set()
    queue.take()

    waiter.join(TIMEOUT_SECONDS)
    assert not waiter.is_alive()


def test_prefetched_leases_that_wait_too_long_are_released_in_order():
    released: list[InFlight] = []
    is_done = threading.Event()

    def release(waiting: Sequence[InFlight]) -> None:
        released.extend(waiting)
        is_done.set()

    queue = PrefetchQueue(release, slots=2)
    first, second = dummy_lease(), dummy_lease()
    occupy_slot(queue)
    for in_flight in (dummy_lease(), first, second):
        queue.add(in_flight)
    queue.start_next()

    assert is_done.wait(TIMEOUT_SECONDS)
    assert released == [first, second]
    assert queue.take() is None


# With real workers ------------------------------------------------------------------------

THREADS = 3
SLOW = [f"slow-{number}" for number in range(THREADS)]
# Treat handlers as fast regardless of machine load.
ALWAYS_FAST = {"groupqueue.worker.dispatch.prefetch.PREFETCH_WINDOW_SECONDS": 3600}
NO_PREFETCH_TIMEOUT = {"groupqueue.worker.dispatch.prefetch.PREFETCH_TIMEOUT_SECONDS": 3600}


def fill(harness: WorkerHarness) -> None:
    """Publish fast messages, then one blocking message per thread, then more fast messages."""
    harness.publish_numbered("note", FAST, 2)
    harness.publish_numbered("gate", SLOW, 1)
    harness.publish_numbered("note", BEHIND, 1)


def test_prefetch_reduces_round_trips(
    valkey_harness: WorkerHarness,
) -> None:
    valkey_harness.config.constants |= ALWAYS_FAST | NO_PREFETCH_TIMEOUT
    valkey_harness.publish_numbered("note", FAST, 10)

    assert valkey_harness.start_worker("--burst", "--concurrency", THREADS).wait() == 0

    ended = valkey_harness.traces.all("ended")
    assert [trace.deliveries for trace in ended] == [1] * 400
    assert valkey_harness.client.info("commandstats")["cmdstat_evalsha"]["calls"] < 300


def test_prefetched_leases_that_wait_too_long_move_to_another_worker(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= ALWAYS_FAST
    fill(harness)
    harness.start_worker("--concurrency", THREADS)
    [pid] = {trace.pid for trace in harness.wait_for_started(THREADS, topic="gate")}

    harness.start_worker("--concurrency", THREADS)

    for group in BEHIND:
        [trace] = harness.wait_for_ended(group=group)
        assert trace.pid != pid
        # Releasing the lease didn't increase the delivery count.
        assert (trace.deliveries, trace.attempt) == (1, 1)


@pytest.mark.long
def test_newly_started_worker_gets_share_of_groups(harness: WorkerHarness) -> None:
    harness.config.constants |= ALWAYS_FAST
    for group in FAST[:16]:
        harness.publish("republish", group, to=harness.queue)
    harness.start_worker("--concurrency", THREADS)
    # By now the first worker claims all groups in one fetch.
    [first] = {trace.pid for trace in harness.wait_for_ended(100)}

    harness.start_worker("--concurrency", THREADS)

    def shares() -> Counter[int]:
        return Counter(trace.pid for trace in harness.traces.all("ended"))

    wait_until(lambda: shares().total() - shares()[first] > 30, "a share for the second worker")
    harness.open_gate()


def test_graceful_shutdown_releases_prefetched_leases(harness: WorkerHarness) -> None:
    harness.config.constants |= ALWAYS_FAST | NO_PREFETCH_TIMEOUT
    fill(harness)
    worker = harness.start_worker("--concurrency", THREADS)
    harness.wait_for_started(THREADS, topic="gate")
    harness.wait_until(lambda snapshot: len(snapshot.leased) > THREADS, "prefetched leases")

    worker.signal()
    worker.wait_for_logged("is stopping")
    harness.open_gate()

    assert worker.wait() == 0
    assert not harness.snapshot().leased
    assert harness.start_worker("--burst").wait() == 0
    assert {trace.deliveries for trace in harness.traces.all("ended")} == {1}
    assert harness.backlog() == 0


def test_max_crashes_of_one_disables_prefetch(
    harness: WorkerHarness,
) -> None:
    harness.config.constants |= ALWAYS_FAST | NO_PREFETCH_TIMEOUT
    harness.configure(MAX_CRASHES=1)
    fill(harness)
    harness.start_worker("--concurrency", THREADS)
    harness.wait_for_started(THREADS, topic="gate")

    assert {view.group for view in harness.snapshot().leased} == set(SLOW)
