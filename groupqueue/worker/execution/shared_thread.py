"""Replace broken database connections in asgiref's global thread.

That thread runs the ORM's queries for event loops that the project starts, as with `asyncio.run()`.
Concurrent calls share it, so `clean_connections()` could close another call's cursor or
transaction. Only the connections that no longer work are closed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

from asgiref.sync import SyncToAsync
from django.db import Error, connections

from groupqueue.database import failover
from groupqueue.worker.execution import stray_loops
from groupqueue.worker.execution.health_checks import install_health_check

T = TypeVar("T")


def watch_shared_thread() -> None:
    """Make the thread call `close_broken_connections()` before each function.

    Any event loop that the function leaves running is detached.
    """
    executor = SyncToAsync.single_thread_executor
    original_submit = executor.submit

    def submit(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        def run() -> T:
            close_broken_connections()
            try:
                return function(*args, **kwargs)
            finally:
                stray_loops.detach()

        return original_submit(run)

    vars(executor)["submit"] = submit


def close_broken_connections() -> None:
    """Close this thread's connections that have failed or point to a demoted primary."""
    should_reconnect = failover.should_reconnect()
    for connection in connections.all(initialized_only=True):
        if connection.connection is None or connection.in_atomic_block:
            continue
        if not connection.autocommit and not connection.errors_occurred:
            continue  # Reconnecting would hide the loss of uncommitted writes.
        install_health_check(connection)
        with contextlib.suppress(Error):  # The next query will raise it.
            if should_reconnect:
                failover.discard(connection)
            elif connection.is_usable():
                connection.errors_occurred = False
            else:
                connection.close()
