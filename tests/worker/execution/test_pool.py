"""Do handler threads join one that is busy, and end with the pool?"""

from __future__ import annotations

import threading

from groupqueue.worker.dispatch.prefetch import PrefetchQueue
from groupqueue.worker.execution.pool import HandlerPool
from groupqueue.worker.in_flight import InFlight
from tests.worker.traces import GIVE_UP_SECONDS, wait_until

THREADS = 8


def test_threads_join_those_that_wait_and_go_when_the_pool_is_closed() -> None:
    prefetched = PrefetchQueue(lambda _: None, threads=THREADS)
    together = threading.Barrier(THREADS, timeout=GIVE_UP_SECONDS)
    names: list[str] = []

    def handle_next() -> bool:
        if prefetched.take() is None:
            return False
        if not prefetched.is_empty:
            pool.call_next()
        together.wait()  # none of them ends before all are under way
        names.append(threading.current_thread().name)
        return True

    pool = HandlerPool(THREADS, lambda _: None, lambda: None, handle_next=handle_next)
    serving = threading.Thread(target=pool.serve, daemon=True)
    serving.start()
    for _ in range(THREADS):
        prefetched.add(InFlight(queue=None, lease=None, expires_at=0, renewed_at=0))  # type: ignore[arg-type]
        pool.call_next()

    wait_until(lambda: len(names) == THREADS, "all at once")
    assert len(set(names)) == THREADS
    pool.close()
    serving.join(GIVE_UP_SECONDS)
    wait_until(
        lambda: not any(thread.name in names for thread in threading.enumerate()),
        "the end of the threads",
    )
