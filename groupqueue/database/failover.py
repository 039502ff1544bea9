"""Replace database connections after a read-only error.

A connection to a demoted primary passes every health check, but only a new one can write.
"""

from __future__ import annotations

import threading
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

from groupqueue.core.database_errors import ErrorKind, classify
from groupqueue.core.exception_chains import walk

# Incremented on each read-only error. Connections and pools opened earlier are replaced.
_generation = 0
_pool_generations: dict[str, int] = {}
_thread = threading.local()


def record_error(error: BaseException) -> None:
    """After a read-only database error, make every thread reconnect before its next message."""
    global _generation  # noqa: PLW0603 - shared by all threads
    if ErrorKind.READ_ONLY in map(classify, walk(error, with_context=True)):
        _generation += 1


def has_failed_over() -> bool:
    """Return whether there has been a read-only error since this thread last reconnected."""
    return bool(_generation) and getattr(_thread, "generation", 0) != _generation


def should_reconnect() -> bool:
    """Return `has_failed_over()`, and assume that the caller reconnects."""
    if not has_failed_over():
        return False
    _thread.generation = _generation
    return True


def discard(connection: BaseDatabaseWrapper) -> None:
    """Close a connection, and make sure that its pool does not hand it out again."""
    # Avoid the `pool` property, which creates a pool if there is none.
    pool: Any = getattr(connection, "_connection_pools", {}).get(connection.alias)
    if hasattr(pool, "drain"):
        if _pool_generations.get(connection.alias) != _generation:
            _pool_generations[connection.alias] = _generation
            pool.drain()
    elif pool is not None and connection.connection is not None:
        connection.connection.close()  # Before psycopg-pool 3.3 they are replaced one by one.
    connection.close()
