"""Tests for prefetching leases without starving other workers."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from groupqueue.core.calls import Settlement
from groupqueue.worker import lease_table
from groupqueue.worker.call import CallResult
from groupqueue.worker.dispatch import handler_pool, prefetch
from groupqueue.worker.dispatch.prefetch import MAX_PREFETCH, Prefetch
from groupqueue.worker.lease_table import LeaseTable
from tests.worker.dispatch.fake_dispatcher import (
    FakeClient,
    ScriptedWait,
    make_dispatcher,
    queue_calls,
)
from tests.worker.harness import WorkerHarness
from tests.worker.traces import wait_until

FAST = [f"quick-{number:02d}" for number in range(40)]
BEHIND = [f"behind-{number}" for number in range(MAX_PREFETCH - 3)]


def set_clock(monkeypatch, now: float) -> None:
    """Stop the clock that detects stalls, without affecting other modules."""
    for module in (lease_table, prefetch):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now))


def record_durations(prefetcher: Prefetch, seconds: float, count: int = 1) -> None:
    for _ in range(count):
        prefetcher.record_duration(seconds)


def make_pool(concurrency: int) -> tuple[handler_pool.HandlerPool, Prefetch, FakeClient]:
    """Return a pool without threads, its prefetcher, which expects fast handlers, and a client."""
    table = LeaseTable(concurrency=concurrency)
    prefetcher = Prefetch(table)
    record_durations(prefetcher, 0.0, 60)
    pool = handler_pool.HandlerPool(table, prefetcher, on_finished=Mock(), on_loop_ended=Mock())
    return pool, prefetcher, FakeClient("a", table, [])


def test_prefetch_grows_with_fast_handlers():
    prefetcher = Prefetch(LeaseTable())
    assert prefetcher.spare == 0

    record_durations(prefetcher, 0.0001)

    assert 0 < prefetcher.spare < MAX_PREFETCH
    record_durations(prefetcher, 0.0001, 30)
    assert prefetcher.spare == MAX_PREFETCH


def test_one_slow_handler_stops_prefetch():
    prefetcher = Prefetch(LeaseTable())
    record_durations(prefetcher, 0.0001, 30)

    record_durations(prefetcher, 0.5)

    assert prefetcher.spare == 0


@pytest.mark.parametrize(("busy", "spare"), [(0, MAX_PREFETCH), (1, MAX_PREFETCH), (2, 0)])
def test_prefetching_stops_while_all_threads_are_stalled(monkeypatch, busy, spare):
    pool, prefetcher, client = make_pool(concurrency=2)
    monkeypatch.setattr(
        handler_pool, "time", SimpleNamespace(monotonic=lambda: prefetch.PREFETCH_TIMEOUT_SECONDS)
    )
    set_clock(monkeypatch, 0.0)

    running = queue_calls(client, busy)
    for _ in running:
        assert client.table.start_next()
    assert prefetcher.spare == MAX_PREFETCH
    set_clock(monkeypatch, prefetch.PREFETCH_TIMEOUT_SECONDS)
    assert prefetcher.spare == spare

    for call in running:
        pool._finish(call, CallResult(call.deliveries, 0.0))
    assert prefetcher.spare == (0 if busy else MAX_PREFETCH)  # The handlers were slow.


def test_number_of_prefetched_leases_depends_on_handler_duration():
    prefetcher = Prefetch(LeaseTable(concurrency=3))
    record_durations(prefetcher, 0.002, 60)

    assert prefetcher.spare == 36  # Twelve leases of just over 2 ms per thread fit in 25 ms.


def test_waiting_thread_wakes_up_when_enough_calls_have_started(monkeypatch):
    wait = ScriptedWait(monkeypatch)
    pool, prefetcher, client = make_pool(concurrency=2)
    queue_calls(client, 3)
    wait.steps = [pool._next_sync_call] * 2

    prefetcher.wait_until_at_most(1, 3600)

    assert wait.is_woken == [False, True]


@pytest.mark.parametrize(("concurrency", "is_woken"), [(1, False), (2, True)])
def test_empty_queue_wakes_the_dispatcher_once_a_slot_is_free(monkeypatch, concurrency, is_woken):
    wait = ScriptedWait(monkeypatch)
    pool, prefetcher, client = make_pool(concurrency)
    [call] = queue_calls(client, 1)

    def start_call() -> None:
        assert pool._next_sync_call() is call

    def finish_call() -> None:
        pool._finish(call, CallResult(call.deliveries, 0.0))
        assert pool._next_sync_call() is None

    wait.steps = [start_call, finish_call]

    prefetcher.wait_until_at_most(0, 3600)

    assert wait.is_woken == [is_woken, True]


def test_prefetched_leases_that_wait_too_long_are_given_back_in_order(monkeypatch):
    dispatcher, [client] = make_dispatcher(FakeClient, concurrency=2)
    set_clock(monkeypatch, 0.0)
    waiting = [call.leases[0] for call in queue_calls(client, 4)[2:]]
    for _ in range(2):
        assert dispatcher.table.start_next()
    dispatcher._update_plan(0.0)
    assert client.source.finished == []

    set_clock(monkeypatch, prefetch.PREFETCH_TIMEOUT_SECONDS)
    dispatcher._update_plan(prefetch.PREFETCH_TIMEOUT_SECONDS)

    assert client.source.finished == waiting
    for owned in waiting:
        assert owned.settlement == Settlement.unclaim(owned.lease, owned.place)._replace(unused=1)
    assert not dispatcher.table.queued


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


@pytest.mark.long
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
    harness.wait_until(
        lambda snapshot: {view.group for view in snapshot.leased} == set(SLOW),
        "the prefetched leases to be given back",
    )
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
