"""Run a handler call, with its signals, transaction and middleware, and return its result.

A call has these layers, outermost first:

1. `run` enters the middleware.
2. `invoke` sends the signals, and turns the handler's outcome into a `CallResult`.
3. With `once`, `inbox.run_once` opens a transaction that records the messages in the inbox.
4. `_call_in_scope` gives the handler a `Scope`, which the threads and tasks that it starts inherit.
   Closing the scope stops them from querying after the transaction or middleware has ended. A sync
   handler only needs a scope with `once` or a required middleware.

A handler may call `os.fork()`, and then returns in both processes. The child is recognised by its
process id, and must exit before the outer layers commit or settle anything.

A failure's result is passed on without being stored in a local variable. Its traceback refers to
these functions' frames, so that would create a reference cycle.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
import time
import weakref
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextvars import copy_context
from functools import cache, partial
from types import ModuleType
from typing import Any

from asgiref.sync import sync_to_async
from django.dispatch import Signal

from groupqueue import exceptions, signals
from groupqueue.core.delivery import Delivery
from groupqueue.core.display_names import split_label
from groupqueue.core.exception_chains import get_exc_info, get_traceback, unmask
from groupqueue.core.settlements import Settlement
from groupqueue.database import pending_migrations
from groupqueue.database.scope import Scope, current_scope
from groupqueue.handlers import exits
from groupqueue.registry.step_warnings import claim_ignored_warning, warn_about_ignored_exceptions
from groupqueue.worker.call import AttemptOutcome, CallResult, HandlerCall
from groupqueue.worker.execution import stray_loops
from groupqueue.worker.execution.database_connections import (
    check_transactions,
    has_manual_commits,
)
from groupqueue.worker.execution.failures import (
    get_failure_result,
    get_failure_signal,
    get_interrupted_result,
)
from groupqueue.worker.execution.forks import exit_fork
from groupqueue.worker.execution.middleware import CallMiddleware, get_middleware
from groupqueue.worker.execution.sync_to_async_threads import detach_stray_loop

log = logging.getLogger("groupqueue.worker")

Function = Callable[[Any], Any]
"""A handler or a wrapper around one. It takes a delivery, or a list of them for a batch."""
Catch = tuple[type[BaseException], ...]

HANDLER_ERRORS: Catch = (Exception, SystemExit, asyncio.CancelledError)
"""What `run_until_empty` treats as a failure. A worker catches everything."""
_SUCCEEDED = AttemptOutcome.SUCCEEDED  # Looking up an enum member is too slow for the hot path.


def _unchanged(function: Function) -> Function:
    return function


def run(call: HandlerCall) -> CallResult:
    """Run a sync call. A handler that leaves a transaction open fails."""
    if call.is_lost:
        return get_interrupted_result(call, finished=(), seconds=0.0)
    link_deliveries(call)
    middleware = get_middleware(call)
    if middleware is None:  # Avoid nullcontext(), which costs as much as a fast handler.
        return invoke(call, None, check_transactions)
    with middleware:
        outer_loop = stray_loops.get_loop()
        middleware.record(invoke(call, middleware, check_transactions))
        stray_loops.detach(call.handler.label, keep=outer_loop)  # A receiver may have left one.
    return middleware.take_result()


async def arun(
    call: HandlerCall,
    check: Callable[[], Awaitable[None]],
    wrap: Callable[[Function], Function] = _unchanged,
) -> CallResult:
    """Async version of `run`.

    `check` raises if a transaction was left open. `wrap` is applied to the handler itself, inside
    any transaction.
    """
    if call.is_lost:
        return get_interrupted_result(call, finished=(), seconds=0.0)
    link_deliveries(call)
    middleware = get_middleware(call)
    if middleware is None:
        return await ainvoke(call, None, check, wrap=wrap)
    async with middleware:
        middleware.record(await ainvoke(call, middleware, check, wrap=wrap))
        detach_stray_loop()  # A receiver may have left one.
    return middleware.take_result()


def link_deliveries(call: HandlerCall) -> None:
    """Let each delivery find its call, for example to check whether a lease has expired."""
    for delivery in call.deliveries:
        delivery.get_call = weakref.ref(call)


def invoke(
    call: HandlerCall,
    middleware: CallMiddleware | None,
    check: Callable[[], None],
    catch: Catch = (BaseException,),
) -> CallResult:
    """Run the part of a sync call that is inside its middleware.

    `check` runs after the handler, and raises if a transaction was left open. Then the attempt
    fails and nothing is acknowledged. Errors that aren't in `catch` propagate.
    """
    handler = call.handler
    call.check = check
    try:
        if middleware is not None and middleware.entry_error is not None:
            # The handler can't run, but it doesn't need to if an earlier delivery has committed.
            has_committed = handler.once and _recover_commit(call)
            if has_committed:
                return _send_signals(call, _succeed(call))
            raise middleware.entry_error
        if signals.message_started.receivers:
            for delivery in call.deliveries:
                signals.send(signals.message_started, handler, delivery=delivery)
        _keep_log_context(call)  # For a timeout.

        argument = call.deliveries[0] if handler.batch is None else list(call.deliveries)
        created: set[str] = set()
        exceptions._created.set(created)  # Each call has its own context, so no reset is needed.
        outer_loop = stray_loops.get_loop()
        try:
            if handler.once:
                _call_with_once(call, argument)
            elif middleware is not None and middleware.has_required:
                _call_in_scope(call, handler, argument)
            else:
                _call(call, handler, argument)
        finally:
            if os.getpid() != call.leases[0].source.pid:  # This is a child that the handler forked.
                exit_fork(sys.exception())
            stray_loops.detach(handler.label, keep=outer_loop)
        check()
    except catch as error:
        _keep_log_context(call)
        try:
            check()
            is_left_open = False
        except Exception:
            is_left_open = True
        finished = _get_finished(call, is_left_open=is_left_open)
        return _send_signals(call, _fail(call, unmask(error), finished))
    result = _succeed(call)
    if created and result.outcome is _SUCCEEDED and claim_ignored_warning(_get_name(call)):
        warn_about_ignored_exceptions(_get_name(call), created)
    return _send_signals(call, result) if signals.message_succeeded.receivers else result


async def ainvoke(
    call: HandlerCall,
    middleware: CallMiddleware | None,
    check: Callable[[], Awaitable[None]],
    catch: Catch = (BaseException,),
    *,
    wrap: Callable[[Function], Function] = _unchanged,
) -> CallResult:
    """Async version of `invoke`. `wrap` is applied to the handler, inside any transaction."""
    handler = call.handler
    call.check = check
    try:
        if middleware is not None and middleware.entry_error is not None:
            # The handler can't run, but it doesn't need to if an earlier delivery has committed.
            has_committed = handler.once and await sync_to_async(_recover_commit)(call)
            if has_committed:
                return await _asend_signals(call, _succeed(call))
            raise middleware.entry_error
        if signals.message_started.receivers:
            for delivery in call.deliveries:
                await signals.asend(signals.message_started, handler, delivery=delivery)
        _keep_log_context(call)  # For a timeout.

        argument = call.deliveries[0] if handler.batch is None else list(call.deliveries)
        created: set[str] = set()
        exceptions._created.set(created)
        if handler.once:
            await _call_with_once(call, argument, wrap)
        else:
            await _await_in_scope(call, wrap(handler), argument)
        await check()
    except catch as error:
        _keep_log_context(call)
        try:
            await check()
            is_left_open = False
        except Exception:
            is_left_open = True
        finished = _get_finished(call, is_left_open=is_left_open)
        result = await _afail(call, unmask(error), finished)
        original_traceback = get_traceback(error)
        await _asend_signals(call, result)  # Receivers may use sys.exception().
        # sync_to_async() raises the active exception again, which adds a frame.
        BaseException.with_traceback(error, original_traceback)
        return result
    result = _succeed(call)
    if created and result.outcome is _SUCCEEDED and claim_ignored_warning(_get_name(call)):
        # A log handler may query, which takes a thread. The thread limit may have been reached.
        with contextlib.suppress(RuntimeError):
            await sync_to_async(warn_about_ignored_exceptions)(_get_name(call), created)
    if signals.message_succeeded.receivers:
        await _asend_signals(call, result)
    return result


def get_internal_error_result(call: HandlerCall, error: BaseException) -> CallResult:
    """Log an exception that didn't come from a handler, and return a result that retries."""
    log_internal_error(error)
    text = "internal error while handling the message"
    retry = Settlement.retry(call.leases[0].lease, delay_seconds=1.0, error=text)
    return CallResult(finished=(), seconds=0.0, outcome=AttemptOutcome.FAILED, settlement=retry)


def log_internal_error(error: BaseException) -> None:
    """Log an exception that didn't come from a handler."""
    log.error(
        "Internal error while handling a message",
        exc_info=get_exc_info(error),
        extra={"action": "handling_broke_off"},
    )


def _keep_log_context(call: HandlerCall) -> None:
    """Save the context variables, such as a request's id, before the middleware resets them."""
    context = copy_context()
    for delivery in call.deliveries:
        delivery._log_context = context


def _call_with_once(
    call: HandlerCall, argument: Any, wrap: Callable[[Function], Function] = _unchanged
) -> Any:
    """Call a `once` handler in its inbox transaction.

    From the outside in, the layers are the transaction, a new scope, `wrap` (if the handler is
    async), and the project's function. For an async handler, return a coroutine to await.
    """
    handler = call.handler
    inbox = _import_inbox()

    def run_in_transaction(function: Function, function_argument: Any) -> Any:
        if handler.is_async:
            call_in_scope = partial(_await_in_scope, call, wrap(function))
        else:
            call_in_scope = partial(_call_in_scope, call, function)
        return inbox.run_once(call, call_in_scope, function_argument)

    if handler.defers_once:
        # A task's status must be recorded outside the transaction. Its handler therefore receives
        # `run_in_transaction`, and applies it to the task's function alone.
        run_task: Callable[..., Any] = handler.function
        return run_task(argument, run_in_transaction)
    return run_in_transaction(handler, argument)


@cache
def _import_inbox() -> ModuleType:
    """Import `inbox` on first use. The cache is faster than an import statement in every call."""
    from groupqueue.worker.execution import inbox  # noqa: PLC0415 - needs the optional outbox app

    return inbox


def _recover_commit(call: HandlerCall) -> bool:
    """Mark a call as committed if the inbox has all of its messages, and return whether it is."""
    from groupqueue.worker.execution.inbox import recover_commit  # noqa: PLC0415 - optional app

    return recover_commit(call)


def _call(call: HandlerCall, function: Function, argument: Any) -> Any:
    """Call a sync function, which may end with `sys.exit(0)` instead of returning."""
    try:
        return function(argument)
    except SystemExit as error:
        if not _is_return(call, error):
            raise
        return None


def _call_in_scope(call: HandlerCall, function: Function, argument: Any) -> Any:
    """Call a sync function in a new scope."""
    call.scope = Scope()
    token = current_scope.set(call.scope)
    outer_loop = stray_loops.get_loop()
    try:
        return _call(call, function, argument)
    finally:
        # A child that the function forked must exit before it can end the transaction of `once`.
        if os.getpid() != call.leases[0].source.pid:
            exit_fork(sys.exception())
        stray_loops.detach(call.handler.label, keep=outer_loop)  # It would prevent the commit.
        current_scope.reset(token)


async def _await_in_scope(call: HandlerCall, function: Function, argument: Any) -> Any:
    """Async version of `_call_in_scope`."""
    call.scope = Scope()
    previous = current_scope.get()
    current_scope.set(call.scope)
    try:
        return await function(argument)
    except SystemExit as error:
        if not _is_return(call, error):
            raise
        return None
    finally:
        if os.getpid() != call.leases[0].source.pid:
            exit_fork(sys.exception())
        detach_stray_loop()
        current_scope.set(previous)  # reset() fails if the coroutine is garbage collected.


def _is_return(call: HandlerCall, error: SystemExit) -> bool:
    """Return whether `sys.exit()` in a handler's function counts as returning."""
    handler = call.handler
    if handler.batch is not None:  # It may not have reached the rest of its messages.
        return False
    if handler.get_result:  # A task's handler has already judged an exit from the task itself.
        return False
    return exits.is_return(error)


def _succeed(call: HandlerCall) -> CallResult:
    """Return the result of a call whose handler has returned without an error."""
    seconds = time.monotonic() - call.started_at
    if not call.is_lost:
        # A faster CallResult(call.deliveries, seconds), because this runs for every message.
        fields = (call.deliveries, seconds, _SUCCEEDED, None, None, None, False)
        return tuple.__new__(CallResult, fields)
    # The handler may have stopped early on `lease_lost`. Redis can still hold the lease, for
    # example if only the reply to a renewal was lost, and would then accept an ack.
    finished = call.get_acknowledged()
    if len(finished) == len(call.deliveries):
        return CallResult(finished, seconds)
    return get_interrupted_result(call, finished, seconds)


def _get_name(call: HandlerCall) -> str:
    _topic, name = split_label(call.handler.label)
    return name


def _get_finished(call: HandlerCall, *, is_left_open: bool) -> Sequence[Delivery]:
    """Return what to acknowledge of a call that failed, and may have left a transaction open."""
    if is_left_open or has_manual_commits():  # The worker is about to roll back.
        call.close_scope()
    # An open transaction may contain the writes of messages that a batch has acknowledged.
    return () if is_left_open else call.get_acknowledged()


def _fail(call: HandlerCall, error: BaseException, finished: Sequence[Delivery]) -> CallResult:
    """Return the result of a call that raised an error."""
    result = get_failure_result(call, error, finished)
    if not _needs_inbox_record(call, result):
        return result
    # The write may fail, or show that an earlier delivery has ended the message.
    error = _import_inbox().record_ending(call, result.outcome, error, finished)
    return get_failure_result(call, error, finished)


async def _afail(
    call: HandlerCall, error: BaseException, finished: Sequence[Delivery]
) -> CallResult:
    """Async version of `_fail`."""
    # The result depends on whether a pending migration explains the error, which may block.
    await pending_migrations.refresh(error)
    result = get_failure_result(call, error, finished)
    if not _needs_inbox_record(call, result):
        return result
    record_ending = sync_to_async(_import_inbox().record_ending)
    error = await record_ending(call, result.outcome, error, finished)
    await pending_migrations.refresh(error)
    return get_failure_result(call, error, finished)


def _needs_inbox_record(call: HandlerCall, result: CallResult) -> bool:
    """Return whether a `once` message is about to be removed without having committed."""
    is_removed = result.outcome in (AttemptOutcome.DECLINED, AttemptOutcome.CANCELLED)
    return is_removed and bool(call.handler.once) and not call.is_committed


def _get_signals(call: HandlerCall, result: CallResult) -> Iterator[tuple[Signal, dict[str, Any]]]:
    """Yield each signal that announces a result, with its arguments."""
    if signals.message_succeeded.receivers:
        for delivery in result.finished:
            arguments = {"delivery": delivery, "duration_seconds": result.seconds}
            yield signals.message_succeeded, arguments
    if failure := get_failure_signal(call, result):
        yield failure


def _send_signals(call: HandlerCall, result: CallResult) -> CallResult:
    """Send the signals for a result, and return the result unchanged."""
    try:
        for signal, arguments in _get_signals(call, result):
            signals.send(signal, call.handler, **arguments)
    except SystemExit as error:  # A receiver must not change the result.
        log_internal_error(error)
    return result


async def _asend_signals(call: HandlerCall, result: CallResult) -> CallResult:
    """Async version of `_send_signals`."""
    try:
        for signal, arguments in _get_signals(call, result):
            await signals.asend(signal, call.handler, **arguments)
    except SystemExit as error:
        log_internal_error(error)
    return result
