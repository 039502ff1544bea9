"""Call the middleware's hooks while messages are published. See `groupqueue.middleware`."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, TypeVar

from groupqueue.common.sync_calls import call_sync
from groupqueue.registry.middleware import installed, log_ignored, should_propagate

if TYPE_CHECKING:
    from groupqueue.conf import QueueConfig
    from groupqueue.core.messages import Envelope, Outgoing

T = TypeVar("T")


_UNTRACED = contextlib.nullcontext()


async def aprepare(
    prepare: Callable[[QueueConfig, Any], T], config: QueueConfig, messages: Any
) -> T:
    """Call `prepare` from async code.

    If a middleware's `publishing` hook uses the database, the call goes through `sync_to_async()`.
    """
    for instance in config.middleware:
        if getattr(instance, "uses_database", False) and getattr(instance, "publishing", None):
            return await call_sync(prepare, config, messages)
    return prepare(config, messages)


def with_headers(middleware: Sequence[Any], message: Outgoing, queue: str) -> Outgoing:
    """Return the message with the headers from each middleware added."""
    for instance in reversed(middleware):
        if publishing := getattr(instance, "publishing", None):
            try:
                added = publishing(message, queue) or {}
                if not all(isinstance(part, str) for header in added.items() for part in header):
                    raise TypeError("header names and values added by middleware must be strings")
                headers = {**(message.headers or {}), **added}
                message = dataclasses.replace(message, headers=headers or message.headers)
            except BaseException as error:
                if should_propagate(instance, error):
                    raise
                log_ignored(instance, error)
    return message


def trace_send(config: QueueConfig, envelopes: Sequence[Envelope]) -> AbstractContextManager[None]:
    """Return a context manager in which the tracing integrations observe a send."""
    middleware = installed(config)
    return (
        _trace_send(middleware, envelopes, config.name) if middleware and envelopes else _UNTRACED
    )


@contextlib.contextmanager
def _trace_send(
    middleware: Sequence[Any], envelopes: Sequence[Envelope], queue: str
) -> Iterator[None]:
    """Run each `trace_send` hook around the block. A hook can't change the block's result."""
    entered = []
    exc_info: tuple[Any, Any, Any] = None, None, None
    try:
        for instance in middleware:
            if hook := getattr(instance, "trace_send", None):
                try:
                    manager = hook(envelopes, queue)
                    manager.__enter__()
                    entered.append((instance, manager))
                except Exception as error:
                    log_ignored(instance, error)
        yield
    except BaseException as error:
        exc_info = type(error), error, error.__traceback__
        raise
    finally:
        for instance, manager in reversed(entered):
            try:
                manager.__exit__(*exc_info)
            except Exception as error:
                log_ignored(instance, error)
        del exc_info  # It refers to this frame.
