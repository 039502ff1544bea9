"""Apply groupqueue's patches to a Django connection, and define their order.

Other modules provide the behaviour, but only this module replaces a connection's methods or changes
its `execute_wrappers`. Patches apply to one connection object, never to its class.

`get_new_connection` is replaced once, by `ConnectWrappers`, whose fields give the order.

`execute_wrappers` holds these, outermost first:

1. `uncommitted_work.TransactionTracker`, in a worker with AUTOCOMMIT = False.
2. `database_connections.watch_query`, in a worker.
3. `database_sessions.SessionRecorder.add_comment`, in a worker that can't identify the session.
4. The project's own wrappers. `run_until_empty()` adds `watch_query` here, as a project would.
5. During a `query_timeout()` block, its tag, or on SQLite its limit on waiting for locks. The tag
   is added last so that it begins the statement.

Each of these methods has a single patch, so their order doesn't matter:

- `commit`, `rollback` and `close`: `uncommitted_work.TransactionTracker` observes them.
- `is_usable`: `health_checks` gives a worker's health checks a timeout.
- `close_if_unusable_or_obsolete`: `inbox.transaction` disables it during a `once` transaction, and
  `savepoints` while a task runs in its caller's transaction.

Two modules give a connection its own copy of `settings_dict`, to turn AUTOCOMMIT on:
`inbox.transaction` during a block, and `queues.durable_actions` in a temporary thread.

The health check of psycopg's pool isn't part of a connection; `query_timeouts` patches it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

Connect = Callable[[dict[str, Any]], Any]
"""Takes the connection parameters and returns a driver's connection."""
ConnectWrapper = Callable[[Connect, dict[str, Any]], Any]
ExecuteWrapper = Callable[..., Any]

_ATTRIBUTE = "groupqueue_connect_wrappers"


@dataclass
class ConnectWrappers:
    """A connection's `get_new_connection`, and the wrappers around it, innermost first."""

    original: Connect
    timeout: ConnectWrapper | None = None
    """Set by `query_timeouts`. It may continue in another thread."""
    limit: ConnectWrapper | None = None
    """Set by `connection_limits`. It must run in the thread that owns the connection."""

    def __call__(self, conn_params: dict[str, Any]) -> Any:
        """Open a driver's connection."""
        connect = self.original
        if self.timeout:
            connect = partial(self.timeout, connect)
        if self.limit:
            connect = partial(self.limit, connect)
        return connect(conn_params)


def get_connect_wrappers(connection: BaseDatabaseWrapper) -> ConnectWrappers:
    """Return a connection's `ConnectWrappers`, installing them on first use."""
    attributes = vars(connection)
    wrappers: ConnectWrappers | None = attributes.get(_ATTRIBUTE)
    if wrappers is None:
        wrappers = ConnectWrappers(connection.get_new_connection)
        attributes[_ATTRIBUTE] = wrappers
        attributes["get_new_connection"] = wrappers
    return wrappers


def install_execute_wrapper(
    connection: BaseDatabaseWrapper,
    wrapper: ExecuteWrapper,
    *,
    inside: ExecuteWrapper | None = None,
) -> None:
    """Add a permanent wrapper, either as the outermost or directly inside another one."""
    wrappers = connection.execute_wrappers
    if wrapper in wrappers:
        return
    # Never append it, because an enclosing execute_wrapper() block pops the last wrapper.
    position = wrappers.index(inside) + 1 if inside else 0
    wrappers.insert(position, wrapper)


def add_temporary_wrapper(connection: BaseDatabaseWrapper, wrapper: ExecuteWrapper) -> None:
    """Add an execute wrapper as the innermost, until `remove_temporary_wrapper` is called."""
    connection.execute_wrappers.append(wrapper)


def remove_temporary_wrapper(connection: BaseDatabaseWrapper, wrapper: ExecuteWrapper) -> None:
    """Remove an execute wrapper, even if the project has added another one since."""
    connection.execute_wrappers.remove(wrapper)


def replace_transaction_methods(
    connection: BaseDatabaseWrapper,
    *,
    commit: Callable[[], None],
    rollback: Callable[[], None],
    close: Callable[[], None],
) -> None:
    """Replace the methods that end a transaction. The replacements must call the originals."""
    vars(connection).update(commit=commit, rollback=rollback, close=close)


def replace_health_check(connection: BaseDatabaseWrapper, is_usable: Callable[[], bool]) -> None:
    """Replace a connection's `is_usable`."""
    vars(connection)["is_usable"] = is_usable


def disable_automatic_close(connection: BaseDatabaseWrapper) -> None:
    """Make Django's `close_old_connections()` skip a connection."""
    vars(connection)["close_if_unusable_or_obsolete"] = lambda: None


def is_automatic_close_disabled(connection: BaseDatabaseWrapper) -> bool:
    """Return whether `disable_automatic_close` is in effect."""
    return "close_if_unusable_or_obsolete" in vars(connection)


def restore_automatic_close(connection: BaseDatabaseWrapper) -> None:
    """Undo `disable_automatic_close`."""
    vars(connection).pop("close_if_unusable_or_obsolete", None)
