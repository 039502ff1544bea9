"""Detect whether a database's connections come from a pool.

Here, a *connection* is Django's and a *session* is the driver's.
"""

from __future__ import annotations

from django.db.backends.base.base import BaseDatabaseWrapper

_DRIVERS = ("psycopg", "psycopg2", "MySQLdb", "pymysql", "sqlite3")


def is_pooled(connection: BaseDatabaseWrapper) -> bool:
    """Return whether other threads may be waiting for a connection's session."""
    return bool(connection.settings_dict["OPTIONS"].get("pool")) or has_pooling_backend(connection)


def has_pooling_backend(connection: BaseDatabaseWrapper) -> bool:
    """Return whether a third-party backend may have a pool, which groupqueue can't bypass.

    Such a backend must replace both how a session is opened and how it is closed. Backends for
    metrics or tenants only replace one of the two. If in doubt, the result is True.
    """
    if _is_builtin(connection, "get_new_connection"):
        return False
    if not _is_builtin(connection, "close") or not _is_builtin(connection, "_close"):
        return True
    # Other pools return a proxy with a close() of its own, so only an open session can rule them
    # out. Unlike type(), `__class__` looks through the transparent proxies of tracing libraries.
    package = connection.connection.__class__.__module__.partition(".")[0]
    return package not in _DRIVERS


def _is_builtin(connection: BaseDatabaseWrapper, method: str) -> bool:
    module: str = getattr(type(connection), method).__module__
    return module.startswith("django.")
