"""Run the sync parts of the async API in the right thread."""

from __future__ import annotations

from collections.abc import Callable
from typing import ParamSpec, TypeVar

from asgiref.sync import AsyncToSync, SyncToAsync, sync_to_async
from django.db import close_old_connections

P = ParamSpec("P")
T = TypeVar("T")


async def call_sync(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `sync_to_async()`, but also safe in a task that has outlived its request.

    Such a task has no thread of its own, and nothing else would close its database connections.
    """
    if not _is_detached():
        return await sync_to_async(function)(*args, **kwargs)

    def call() -> T:
        close_old_connections()
        try:
            return function(*args, **kwargs)
        finally:
            close_old_connections()

    return await sync_to_async(call, thread_sensitive=False)()


def is_under_async_to_sync() -> bool:
    """Return whether this task was started under `async_to_sync()`, which may have returned."""
    return getattr(AsyncToSync.executors, "current", None) is not None


def _is_detached() -> bool:
    if is_under_async_to_sync():
        try:
            AsyncToSync.executors.current.submit(lambda: None)
        except RuntimeError:  # async_to_sync() has returned.
            return True
        return False
    context = SyncToAsync.thread_sensitive_context.get(None)
    return context is not None and context not in SyncToAsync.context_to_thread_executor
