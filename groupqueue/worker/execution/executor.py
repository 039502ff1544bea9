"""Run a handler call, with its signals, transaction and middleware, and return its result."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
import time
import weakref
from collections.abc import Awaitable, Callable, Iterator
from functools import cache, partial
from typing import Any

from asgiref.sync import sync_to_async
from django.dispatch import Signal

from groupqueue import signals
from groupqueue.core.exception_chains import get_exc_info, unmask
from groupqueue.core.settlements import Settlement
from groupqueue.database import pending_migrations
from groupqueue.handlers.call import Scope, current_scope
from groupqueue.worker.call import CallResult, HandlerCall
from groupqueue.worker.execution.database_connections import (
    check_transactions,
    has_manual_commits,
)
from groupqueue.worker.execution.failures import get_failure_result, get_failure_signal
from groupqueue.worker.execution.forks import exit_fork
from groupqueue.worker.execution.middleware import CallMiddleware, get_middleware

log = logging.getLogger("groupqueue.worker")

Function = Callable[[Any], Any]
Catch = tuple[type[BaseException], ...]

HANDLER_ERRORS: Catch = (Exception, SystemExit, asyncio.CancelledError)
"""What `run_until_empty` treats as a failure. A worker catches everything."""
MIN_IDLE_SECONDS = 5.0
"""The least time that `once` allows between the inbox write and the commit."""


def _unchanged(function: Function) -> Function:
    return function


def run(call: HandlerCall) -> CallResult:
    """Run a sync call. A handler that leaves a transaction open fails."""
    if call.is_lost:
        return _release(call)
    for delivery in call.deliveries:
        delivery.get_call = weakref.ref(call)
    middleware = get_middleware(call)
    if middleware is None:  # Avoid nullcontext(), which costs as much as a fast handler.
        return invoke(call, None, check_transactions)
    with middleware:
        middleware.record(invoke(call, middleware, check_transactions))
    return middleware.take_result()


async def arun(
    call: HandlerCall,
    check: Callable[[], Awaitable[None]],
    wrap: Callable[[Function], Function] = _unchanged,
) -> CallResult:
    """Run an async call. `wrap` is applied to the handler itself, inside any transaction."""
    if call.is_lost:
        return _release(call)
    for delivery in call.deliveries:
        delivery.get_call = weakref.ref(call)
    middleware = get_middleware(call)
    if middleware is None:
        return await ainvoke(call, None, check, wrap=wrap)
    async with middleware:
        middleware.record(await ainvoke(call, middleware, check, wrap=wrap))
    return middleware.take_result()


def invoke(
    call: HandlerCall,
    middleware: CallMiddleware | None,
    check: Callable[[], None],
    catch: Catch = (BaseException,),
) -> CallResult:
    """Run the part of a sync call that is inside its middleware.

    `check` runs after the handler. If it raises, the attempt fails and nothing is acknowledged.
    """
    handler = call.handler
    try:
        if middleware is not None and middleware.entry_error is not None:
            if handler.once and _recover_commit(call):
                return _send(call, _succeed(call))
            raise middleware.entry_error
        if signals.message_started.receivers:
            for delivery in call.deliveries:
                signals.send(signals.message_started, handler, delivery=delivery)
        function: Function = handler
        if handler.once or (middleware is not None and middleware.has_required):
            function = _bind(call, partial(_in_scope, call))
        try:
            function(call.deliveries[0] if handler.batch is None else list(call.deliveries))
        finally:
            if os.getpid() != call.leases[0].source.pid:
                exit_fork(sys.exception())
        check()
    except catch as error:
        is_clean = False
        with contextlib.suppress(Exception):
            check()
            is_clean = True
        return _send(call, _fail(call, error, is_clean=is_clean))
    result = _succeed(call)
    return _send(call, result) if signals.message_succeeded.receivers else result


async def ainvoke(
    call: HandlerCall,
    middleware: CallMiddleware | None,
    check: Callable[[], Awaitable[None]],
    catch: Catch = (BaseException,),
    *,
    wrap: Callable[[Function], Function] = _unchanged,
) -> CallResult:
    """Async version of `invoke`."""
    handler = call.handler
    try:
        if middleware is not None and middleware.entry_error is not None:
            if handler.once and await sync_to_async(_recover_commit)(call):
                return await _asend(call, _succeed(call))
            raise middleware.entry_error
        if signals.message_started.receivers:
            for delivery in call.deliveries:
                await signals.asend(signals.message_started, handler, delivery=delivery)
        argument = call.deliveries[0] if handler.batch is None else list(call.deliveries)
        if handler.once:
            once = _bind(call, lambda inner: partial(_await_in_scope, call, wrap(inner)))
            await once(argument)
        else:
            await _await_in_scope(call, wrap(handler), argument)
        await check()
    except catch as error:
        is_clean = False
        with contextlib.suppress(Exception):
            await check()
            is_clean = True
        await pending_migrations.refresh(error)
        return await _asend(call, _fail(call, error, is_clean=is_clean))
    result = _succeed(call)
    return await _asend(call, result) if signals.message_succeeded.receivers else result


def get_internal_error_result(call: HandlerCall, error: BaseException) -> CallResult:
    """Log an exception that didn't come from a handler, and return a result that retries."""
    log_internal_error(error)
    text = "internal error while handling the message"
    return CallResult((), 0.0, Settlement.retry(call.leases[0].lease, 1.0, text))


def log_internal_error(error: BaseException) -> None:
    """Log an exception that didn't come from a handler."""
    log.error(
        "Internal error while handling a message",
        exc_info=get_exc_info(error),
        extra={"action": "handling_broke_off"},
    )


def _bind(call: HandlerCall, guard: Callable[[Function], Function]) -> Function:
    """Return the function to call, with `guard` applied inside the transaction of `once`."""
    handler = call.handler
    if not handler.once:
        return guard(handler)
    call_once, acall_once, read_inbox = _import_inbox()

    def once(function: Function, argument: Any) -> Any:
        return (acall_once if handler.is_async else call_once)(
            guard(function),
            argument,
            handler.once,
            has_lease=lambda: call.expires_at > time.monotonic(),
            first_read=partial(read_inbox, call),
            on_commit=call.record_commit,
            on_error=call.record_error,
            idle_seconds=max(call.leases[0].source.visibility_seconds, MIN_IDLE_SECONDS),
            # After a loss, a resent copy may have superseded changes that this call hasn't seen.
            # Without DURABLE, rolling the call back would usually lose it.
            verifies_lease=handler.coalesce and call.queue.durable,
        )

    if handler.defers_once:
        variant: Callable[..., Any] = handler.function
        return lambda argument: variant(argument, once)
    return partial(once, handler)


@cache
def _import_inbox() -> tuple[Callable[..., Any], ...]:
    from groupqueue.outbox.inbox.exactly_once import acall_once, call_once  # noqa: PLC0415 - optional app with models
    from groupqueue.worker.execution.inbox import read_inbox  # noqa: PLC0415 - likewise

    return call_once, acall_once, read_inbox


def _recover_commit(call: HandlerCall) -> bool:
    from groupqueue.worker.execution.inbox import recover_commit  # noqa: PLC0415 - optional app

    return recover_commit(call)


def _in_scope(call: HandlerCall, function: Function) -> Function:
    def run_in_scope(argument: Any) -> Any:
        call.scope = Scope()
        token = current_scope.set(call.scope)
        try:
            return function(argument)
        finally:
            if os.getpid() != call.leases[0].source.pid:  # Before the transaction of `once` ends.
                exit_fork(sys.exception())
            current_scope.reset(token)

    return run_in_scope


async def _await_in_scope(call: HandlerCall, function: Function, argument: Any) -> Any:
    call.scope = Scope()
    previous = current_scope.get()
    current_scope.set(call.scope)
    try:
        return await function(argument)
    finally:
        if os.getpid() != call.leases[0].source.pid:
            exit_fork(sys.exception())
        current_scope.set(previous)  # reset() fails if the coroutine is garbage collected.


def _release(call: HandlerCall) -> CallResult:
    """Return the result of a call whose lease ended while it was waiting for its thread."""
    return CallResult((), 0.0, Settlement.release(call.leases[0].lease))


def _succeed(call: HandlerCall) -> CallResult:
    seconds = time.monotonic() - call.started_at
    if not call.is_lost:
        return tuple.__new__(CallResult, (call.deliveries, seconds, None, None))  # The hot path.
    # The handler may have stopped early on `lease_lost`. Redis can still hold the lease, for
    # example if only the reply to a renewal was lost, and would then accept an ack.
    finished = call.get_acknowledged()
    if len(finished) == len(call.deliveries):
        return CallResult(finished, seconds)
    return CallResult(finished, seconds, Settlement.release(call.leases[0].lease))


def _fail(call: HandlerCall, error: BaseException, *, is_clean: bool) -> CallResult:
    if not is_clean or has_manual_commits():  # The worker is about to roll back.
        call.close_scope()
    return get_failure_result(call, unmask(error), call.get_acknowledged() if is_clean else ())


def _get_signals(call: HandlerCall, result: CallResult) -> Iterator[tuple[Signal, dict[str, Any]]]:
    for delivery in result.finished if signals.message_succeeded.receivers else ():
        yield signals.message_succeeded, {"delivery": delivery, "duration_seconds": result.seconds}
    if result.is_failure:
        yield signals.message_failed, get_failure_signal(call, result)


def _send(call: HandlerCall, result: CallResult) -> CallResult:
    try:
        for signal, arguments in _get_signals(call, result):
            signals.send(signal, call.handler, **arguments)
    except SystemExit as error:  # A receiver must not change the result.
        log_internal_error(error)
    return result


async def _asend(call: HandlerCall, result: CallResult) -> CallResult:
    try:
        for signal, arguments in _get_signals(call, result):
            await signals.asend(signal, call.handler, **arguments)
    except SystemExit as error:
        log_internal_error(error)
    return result
