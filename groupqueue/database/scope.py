"""The transaction of the running handler, as seen by the code that it calls or starts."""

from __future__ import annotations

from contextvars import ContextVar

from groupqueue.exceptions import CallEnded


class Scope:
    """The lifetime of a handler's transaction and required middleware.

    The tasks and threads that a handler starts inherit its scope with their context. Once it is
    closed, their writes would escape the rollback, or reach another tenant's data.
    """

    is_closed = False


current_scope: ContextVar[Scope | None] = ContextVar("groupqueue_scope", default=None)
once_database: ContextVar[str] = ContextVar("groupqueue_once_database", default="")
"""The database alias of the running `once` handler, used for the messages that it publishes."""


def check_scope() -> None:
    """Raise CallEnded if the current context belongs to a closed scope."""
    scope = current_scope.get()
    if scope is not None and scope.is_closed:
        raise CallEnded
