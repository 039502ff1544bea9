"""Tests for the handler thread pool."""

from __future__ import annotations

import threading

from groupqueue.worker.dispatch.prefetch import PrefetchQueue
from groupqueue.worker.execution.pool import HandlerPool
from groupqueue.worker.in_flight import InFlight
from tests.worker.traces import TIMEOUT_SECONDS, wait_until

THREADS = 8


def test_blocked_handlers_wake_idle_threads_and_close_stops_them() -> None:
    prefetched = PrefetchQueue(lambda _: None, threads=THREADS)
    barrier = threading.Barrier(THREADS, timeout=TIMEOUT_SECONDS)
    names: list[str] = []

    def handle_next() -> bool:
        if prefetched.take() is None:
            return False
        if not prefetched.is_empty:
            pool.notify()
        barrier.wait()  # Block until every thread is running a handler.
        names.append(threading.current_thread().name)
        return True

    pool = HandlerPool(THREADS, lambda _: None, lambda: None, handle_next=handle_next)
    main_thread = threading.Thread(target=pool.serve, daemon=True)
    main_thread.start()
    for _ in range(THREADS):
        prefetched.add(InFlight(queue=None, lease=None, expires_at=0, renewed_at=0))  # type: ignore[arg-type]
        pool.notify()

    wait_until(lambda: len(names) == THREADS, "all handlers to finish")
    assert len(set(names)) == THREADS
    pool.close()
    main_thread.join(TIMEOUT_SECONDS)
    wait_until(
        lambda: not any(thread.name in names for thread in threading.enumerate()),
        "the threads to exit",
    )
