"""Middleware that wraps handler calls and adds headers to published messages.

A queue's MIDDLEWARE setting lists objects with one or both of these methods::

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]: ...

    def publishing(self, message: Outgoing, queue: str) -> Mapping[str, str] | None: ...

`handling` wraps each call of a sync or async handler. After the `yield`, `call` holds the outcome.
`publishing` returns headers to add to a message. The first middleware in the list is the
outermost: it is entered first and exited last, and its headers take precedence.

Middleware may also define these attributes:

`required`
    If true, an error in `handling` fails the attempt, and an error in `publishing` fails the
    publish. By default, errors are logged and ignored.
`uses_database`
    If true, async handlers and `apublish` call both methods in the thread that runs the
    coroutine's queries instead of on the event loop.
`partition_headers`
    Names of headers that must have the same value for all messages in a batch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from contextvars import Context, copy_context
from typing import Any

from asgiref.sync import sync_to_async

from groupqueue.handlers.call import Call as Call  # noqa: PLC0414 - the public import path
from groupqueue.registry.middleware import log_ignored, should_propagate


def partition_key(middleware: Sequence[Any], headers: Mapping[str, Any]) -> tuple[str | None, ...]:
    """Return a hashable key that is equal for messages that may share a handler call."""
    # repr() because values may be unhashable, and because 1 == True.
    return tuple(
        repr(headers[name]) if name in headers else None
        for instance in middleware
        for name in getattr(instance, "partition_headers", ())
    )


class MiddlewareStack:
    """A sync and async context manager that runs the `handling` hook of each middleware.

    If a middleware with `required = True` fails on entry, `__enter__()` returns the error, and the
    caller must not run the handler. The error is returned rather than raised so that outer
    middleware can see the failed attempt.
    """

    def __init__(self, middleware: Sequence[Any], call: Call) -> None:
        self.exit_error: BaseException | None = None
        """The first error that a required middleware raised on exit."""
        self._layers = [
            _Layer(instance, call) for instance in middleware if getattr(instance, "handling", None)
        ]

    def __enter__(self) -> BaseException | None:
        try:
            for layer in self._layers:
                layer.enter()
        except BaseException as error:
            return error
        return None

    def __exit__(self, *_: object) -> None:
        for layer in reversed(self._layers):
            try:
                layer.exit()
            except BaseException as error:
                self._exit_failed(error)

    async def __aenter__(self) -> BaseException | None:
        try:
            for layer in self._layers:
                await layer.arun(layer.enter)
        except BaseException as error:
            return error
        return None

    async def __aexit__(self, *_: object) -> None:
        for layer in reversed(self._layers):
            try:
                await layer.arun(layer.exit)
            except BaseException as error:
                self._exit_failed(error)

    def _exit_failed(self, error: BaseException) -> None:
        if self.exit_error is None:
            self.exit_error = error


class _Layer:
    """Wraps a middleware's `handling()` context manager for one handler call."""

    __slots__ = ("_call", "_context", "_entered", "_middleware")

    def __init__(self, middleware: Any, call: Call) -> None:
        self._middleware = middleware
        self._call = call
        self._entered: AbstractContextManager[object] | None = None
        self._context: Context | None = None

    def enter(self) -> None:
        try:
            manager = self._middleware.handling(self._call)
            manager.__enter__()
            self._entered = manager
        except BaseException as error:
            if should_propagate(self._middleware, error):
                raise
            log_ignored(self._middleware, error)

    def exit(self) -> None:
        if self._entered is None:
            return
        try:
            self._entered.__exit__(None, None, None)
        except BaseException as error:
            if should_propagate(self._middleware, error):
                raise
            log_ignored(self._middleware, error)

    async def arun(self, step: Callable[[], None]) -> None:
        if getattr(self._middleware, "uses_database", False):
            await sync_to_async(self._run_in_context)(step)
        else:
            step()

    def _run_in_context(self, step: Callable[[], None]) -> None:
        # sync_to_async() copies the context for each call, but ContextVar.reset() only works in
        # the context that created the token.
        if self._context is None:
            self._context = Context()
        self._context.run(_set_variables, copy_context())
        self._context.run(step)
        _set_variables(self._context)


def _set_variables(source: Context) -> None:
    for variable, value in source.items():
        variable.set(value)
