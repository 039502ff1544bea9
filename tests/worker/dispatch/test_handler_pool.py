"""Tests for running sync and async handlers in the same pool."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest
from asgiref.sync import sync_to_async

from groupqueue import Delivery, handler, publish, registry
from groupqueue.worker.dispatch import prefetch
from groupqueue.worker.dispatch.handler_pool import HandlerPool
from groupqueue.worker.execution import sync_to_async_threads
from tests.worker.local_worker import LocalWorker
from tests.worker.traces import TIMEOUT_SECONDS, wait_until

pytestmark = pytest.mark.usefixtures("default_client")

SLOTS = 4
get_sync_thread = sync_to_async(threading.current_thread)


class Runner:
    """Runs functions as handlers in a pool."""

    def __init__(self) -> None:
        self._finished = threading.Semaphore(0)
        self._count = 0
        self._worker = LocalWorker(concurrency=SLOTS)
        self.table = self._worker.table
        self.prefetch = prefetch.Prefetch(self.table)
        self.pool = HandlerPool(
            self.table,
            self.prefetch,
            on_finished=lambda _: self._finished.release(),
            on_loop_ended=lambda: None,
        )
        self._old_threads = set(threading.enumerate())
        threading.Thread(target=self.pool.serve, name="groupqueue-handler-0", daemon=True).start()

    def start(self, *functions: Callable[[Delivery], Any]) -> None:
        for function in functions:
            self._count += 1
            topic = f"topic{self._count}"
            handler(topic)(function)
            publish(topic, None, group=topic)
            [owned] = self._worker.claim()
            self.pool.start([self._worker.prepare(owned)])

    def outcomes(self, count: int) -> list[str]:
        """Wait until the pool has finished `count` more leases, and return all new outcomes."""
        for _ in range(count):
            assert self._finished.acquire(timeout=TIMEOUT_SECONDS)
        leases = self._worker.source.finished[:]
        self.table.remove(leases)
        return sorted(owned.settlement.outcome if owned.settlement else "" for owned in leases)

    def run(self, *functions: Callable[[Delivery], Any]) -> None:
        self.start(*functions)
        assert self.outcomes(len(functions)) == ["ack"] * len(functions)

    def count_threads(self, role: str) -> int:
        threads = set(threading.enumerate()) - self._old_threads
        return sum(thread.name.startswith(f"groupqueue-{role}") for thread in threads)


@pytest.fixture
def runner(monkeypatch: pytest.MonkeyPatch) -> Iterator[Runner]:
    monkeypatch.setattr(registry, "_handlers", {})
    monkeypatch.setattr(prefetch, "PREFETCH_TIMEOUT_SECONDS", 3600)
    runner = Runner()
    yield runner
    runner.pool.close()
    wait_until(lambda: not runner.count_threads("handler"), "the threads to exit")


def test_threads_start_on_demand_up_to_the_limit(runner: Runner) -> None:
    barrier = threading.Barrier(SLOTS, timeout=TIMEOUT_SECONDS)

    runner.run(lambda _: None)
    assert runner.count_threads("handler") == 2

    runner.run(*[lambda _: barrier.wait()] * (SLOTS * 2))
    assert runner.count_threads("handler") == SLOTS


def test_calls_that_do_not_overlap_run_in_the_same_thread(runner: Runner) -> None:
    barrier, threads = threading.Barrier(SLOTS, timeout=TIMEOUT_SECONDS), set()
    runner.run(*[lambda _: barrier.wait()] * SLOTS)

    for _ in range(SLOTS):
        wait_until(lambda: len(runner.pool._queue._waiting) == SLOTS, "the threads to be idle")
        runner.run(lambda _: threads.add(threading.get_ident()))

    assert len(threads) == 1


def test_thread_limit_is_logged_once_and_handling_continues(runner: Runner, caplog) -> None:
    with mock.patch("groupqueue.worker.dispatch.handler_pool.threading") as module:
        module.Thread().start.side_effect = RuntimeError
        for _ in range(3):
            runner.run(lambda _: None)

    assert [vars(record).get("action") for record in caplog.records].count("thread_limit") == 1


def test_async_handlers_without_sync_calls_need_no_threads(runner: Runner) -> None:
    barrier = asyncio.Barrier(SLOTS)

    async def meet(delivery: Delivery) -> None:
        await barrier.wait()

    runner.run(*[meet] * (SLOTS * 2))

    assert (runner.count_threads("handler"), runner.count_threads("sync")) == (1, 0)


@pytest.mark.parametrize("outcome", ["ack", "release"])
@pytest.mark.parametrize("first", ["sync", "async"])
def test_sync_and_async_handlers_share_concurrency_limit(
    runner: Runner, first: str, outcome: str
) -> None:
    gate, started = threading.Event(), []

    def block(delivery: Delivery) -> None:
        started.append(delivery)
        assert gate.wait(TIMEOUT_SECONDS)

    async def ablock(delivery: Delivery) -> None:
        await sync_to_async(block)(delivery)

    running, waiting = (block, ablock) if first == "sync" else (ablock, block)
    runner.start(*[running] * SLOTS, waiting, running, waiting)
    wait_until(lambda: len(started) == SLOTS, "the slots to fill")
    assert len(runner.table.queued) == 3
    runner.pool.is_stopping = outcome == "release"
    gate.set()

    assert runner.outcomes(SLOTS + 3) == ["ack"] * SLOTS + [outcome] * 3


def test_blocked_event_loop_does_not_hold_up_other_leases(runner: Runner, monkeypatch) -> None:
    monkeypatch.setattr(prefetch, "PREFETCH_TIMEOUT_SECONDS", 0.01)
    gate = threading.Event()

    async def block(delivery: Delivery) -> None:
        assert gate.wait(TIMEOUT_SECONDS)

    runner.start(block, block)
    runner.run(lambda _: None)
    runner.start(*[block] * SLOTS)

    wait_until(lambda: runner.prefetch.is_stalled, "the stall to be detected")
    runner.table.give_back_queued(keep_splits=False)
    gate.set()
    assert runner.outcomes(SLOTS) == ["ack"] * SLOTS + ["release"] * 2


def test_async_handler_gets_dedicated_thread_that_is_later_reused(runner: Runner) -> None:
    barrier, threads = asyncio.Barrier(2), []

    async def query(delivery: Delivery) -> None:
        first = await asyncio.create_task(get_sync_thread())
        await barrier.wait()
        assert await get_sync_thread() is first
        threads.append(first)

    runner.run(query, query)
    runner.run(query, query)

    assert threads[0] is not threads[1]
    assert set(threads[:2]) == set(threads[2:])


def test_background_task_does_not_share_a_thread_with_the_next_handler(runner: Runner) -> None:
    resume, tasks, threads = asyncio.Event(), [], []

    async def background() -> threading.Thread:
        await resume.wait()
        return await get_sync_thread()

    async def first(delivery: Delivery) -> None:
        threads.append(await get_sync_thread())
        tasks.append(asyncio.create_task(background()))

    async def second(delivery: Delivery) -> None:
        threads.append(await get_sync_thread())
        resume.set()
        threads.append(await tasks[0])

    runner.run(first)
    runner.run(second)

    assert threads[0] is threads[1] is not threads[2]


def test_cancelled_handler_is_cleaned_up_before_settlement(runner: Runner, monkeypatch) -> None:
    events: list[str] = []
    monkeypatch.setattr(sync_to_async_threads, "clean_connections", lambda: events.append("clean"))

    async def cancel(delivery: Delivery) -> None:
        await sync_to_async(lambda: events.append("query"))()
        task = asyncio.current_task()
        assert task
        task.cancel()
        await asyncio.Event().wait()

    runner.start(cancel)

    assert runner.outcomes(1) == ["retry"]
    assert events == ["clean", "query", "clean"]
