"""Count a worker's Redis calls, SQL statements, connections and thread switches for `make guard`.

A worker normally adapts to how fast its handlers run, which would make these counts depend on the
machine. `install` therefore turns off prefetching and the timers that affect claims. Each lease
then takes one fetch, so the counts are upper bounds.
"""

from __future__ import annotations

import functools
import math
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from benchmarks.peers import base_program
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.dispatch import batch_leasing, cross_group_batching, prefetch
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import OwnedLease

HANDLER_THREADS = ("groupqueue-handler", "groupqueue-sync", "groupqueue-background", "asyncio")
# The remaining threads, such as the lease renewer and the outbox relay, are driven by timers.
COUNTED_THREADS = ("MainThread", "groupqueue-dispatcher", "groupqueue-event-loop", *HANDLER_THREADS)

_totals = Counter[str]()
_at_first_call = Counter[str]()
_lock = threading.Lock()


def install() -> None:
    """Make this process's claims independent of timing, and start counting."""
    mock.patch.object(prefetch, "MAX_PREFETCH", 0).start()
    mock.patch.object(batch_leasing, "HEADS_ONLY_SECONDS", math.inf).start()
    mock.patch.object(cross_group_batching, "MAX_WAIT_SECONDS", 3600).start()
    for owner, method, counter in (
        (RedisTransport, "begin", "scripts"),
        (RedisTransport, "perform", "scripts"),
        (CursorWrapper, "execute", "statements"),
        (CursorWrapper, "executemany", "statements"),
        (BaseDatabaseWrapper, "commit", "commits"),
        (BaseDatabaseWrapper, "connect", "connections"),
        (ThreadPoolExecutor, "submit", "thread_hops"),
    ):
        _observe(owner, method, functools.partial(_count_call, counter))
    _observe(LeaseTable, "remove", _count_leases)


def record_call(messages: int) -> None:
    """Record a handler call.

    After the last message, report the counts that have accumulated since the first call.
    """
    with _lock:
        is_finished = _totals["messages"] >= base_program.job().count
        _totals.update(messages=messages, calls=1)
        if not _at_first_call:
            _at_first_call.update(_totals)
        elif not is_finished and _totals["messages"] >= base_program.job().count:
            base_program.send_result(**_summarize(_totals - _at_first_call))


def _summarize(counts: Counter[str]) -> dict[str, float]:
    return {
        "scripts": counts["scripts"] / counts["messages"],
        "leased_messages": counts["leased"] / max(counts["settled"], 1),
        "handler_calls": counts["calls"] / counts["messages"],
        "statements_per_call": counts["statements"] / counts["calls"],
        "commits_per_call": counts["commits"] / counts["calls"],
        "connections": counts["connections"] / counts["messages"],
        "thread_hops": counts["thread_hops"] / counts["messages"],
        "handler_threads": sum(
            thread.name.startswith(HANDLER_THREADS) for thread in threading.enumerate()
        ),
    }


def _observe(owner: object, name: str, observer: Callable[..., None]) -> None:
    """Call `observer` with the positional arguments of each call to a function or method."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if threading.current_thread().name.startswith(COUNTED_THREADS):
            with _lock:
                observer(*args)
        return original(*args, **kwargs)

    setattr(owner, name, wrapper)


def _count_call(counter: str, *_: object) -> None:
    _totals[counter] += 1


def _count_leases(_: LeaseTable, leases: Iterable[OwnedLease]) -> None:
    for owned in leases:
        _totals.update(leased=1 + len(owned.lease.rest), settled=owned.done)
