"""Recover broken database connections outside Django's request cycle."""

from __future__ import annotations

import contextlib

from django.db import Error, connections

from groupqueue.core.database_errors import ErrorKind, classify
from groupqueue.database.query_timeouts import is_usable


def discard_if_broken(using: str, error: BaseException) -> bool:
    """Close a connection that is broken or points to a demoted primary. Return True if closed.

    A connection inside an atomic block is left to the owner of that block.
    """
    connection = connections[using]
    if not isinstance(error, Error) or connection.connection is None or connection.in_atomic_block:
        return False
    is_read_only = classify(error) is ErrorKind.READ_ONLY
    if connection.vendor == "sqlite" or (not is_read_only and is_usable(connection)):
        return False
    # Close the driver's connection first, or a pool would hand it out again.
    with contextlib.suppress(Error), connection.wrap_database_errors:
        connection.connection.close()
    with contextlib.suppress(Error):
        connection.close()
    # The pool's other connections point to the same server. drain() needs psycopg-pool 3.3.
    pool = getattr(connection, "pool", None)
    drain = getattr(pool, "drain", None)
    if drain:
        drain()
    return True
