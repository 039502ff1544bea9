"""Decode leased messages, call their handlers and record the outcome."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import sys
import time
import traceback
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NoReturn

from groupqueue import signals
from groupqueue.core.calls import Settlement
from groupqueue.core.delivery import Delivery
from groupqueue.core.messages import Lease
from groupqueue.core.payload_types import PayloadMismatch
from groupqueue.core.text_formatting import format_error
from groupqueue.exceptions import CorruptMessage
from groupqueue.handlers import Handler, get_handler
from groupqueue.middleware import partition_key
from groupqueue.worker.cross_group_batch import CrossGroupBatch
from groupqueue.worker.execution import failures
from groupqueue.worker.execution.context_variables import fresh_context
from groupqueue.worker.execution.database_connections import check_transactions, clean_connections
from groupqueue.worker.execution.failures import exhausted_settlement, record_failure
from groupqueue.worker.execution.middleware import get_middleware_stack
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.os_signals import restore_signal_handlers

log = logging.getLogger("groupqueue.worker")

# A multi-message lease is settled after this long and its remaining messages are released. This
# limits how much work a crash repeats.
MAX_RUN_SECONDS = 1.0
_NO_MIDDLEWARE = contextlib.nullcontext()


def prepare(in_flight: InFlight) -> bool:
    """Decode the message and find its handler. Return False if no handler should be called."""
    lease, config = in_flight.lease, in_flight.queue
    try:
        content = config.codec.decode(lease.payload)
    except CorruptMessage as error:
        in_flight.error = error
        in_flight.settlement = exhausted_settlement(lease, config.policy, "corrupt", str(error))
        return False
    except Exception as error:  # A custom codec can raise anything.
        in_flight.error = error
        in_flight.settlement = exhausted_settlement(
            lease, config.policy, "codec", format_error(error)
        )
        return False
    in_flight.deliveries.append(Delivery(lease, content, config.name))
    in_flight.handler = get_handler(content.topic)
    if in_flight.handler is None:
        delay_seconds = failures.record_unknown_topic(content.topic, lease.group, config.name)
        in_flight.settlement = Settlement.unhandled(lease, delay_seconds, content.topic)
        return False
    policy = in_flight.handler.policy_for(config.policy)
    # Don't resolve the handler after the crash limit is reached: resolving may import the code that
    # causes the crashes.
    if in_flight.handler.resolve and not policy.is_poison(lease.crashes - 1):
        in_flight.handler = in_flight.handler.resolve(in_flight.deliveries[0])
        policy = in_flight.handler.policy_for(config.policy)
    if policy.is_poison(lease.crashes):
        error_text = (
            f"{lease.crashes} workers crashed, stopped responding or timed out while handling"
            " this message"
        )
        settlement = exhausted_settlement(lease, policy, "poison", error_text)
        in_flight.settlement = settlement.with_details(in_flight.handler.label)
        return False
    if in_flight.handler.read_payload and (
        payload_error := validate_payload(in_flight.handler, in_flight.deliveries[0])
    ):
        settlement = exhausted_settlement(lease, policy, "payload", payload_error)
        in_flight.settlement = settlement.with_details(in_flight.handler.label)
        return False
    in_flight.is_suspect = lease.crashes > 0 and policy.is_poison(lease.crashes + 1)
    in_flight.is_deferred = in_flight.handler.coalesce
    if policy.is_poison(1):
        # A crash is blamed on the head, so it must be the only message handled under this lease.
        in_flight.handles_all = False
    elif in_flight.handler.batch is not None:
        in_flight.batch_size = in_flight.handler.batch
        in_flight.is_deferred = in_flight.batch_size > 1
        if in_flight.handler.across_groups and in_flight.batch_size > 1:
            in_flight.is_mixable = lease.deliveries == 1 and not lease.is_alone
        if lease.rest:
            _fill_batch(in_flight, in_flight.handler, in_flight.batch_size)
    return True


def prepare_again(in_flight: InFlight) -> bool:
    """Discard a lease's decoded messages and call `prepare` again.

    Call this only if none of the lease's messages has finished.
    """
    in_flight.deliveries, in_flight.inbox_state = [], None
    return prepare(in_flight)


def advance(in_flight: InFlight) -> bool:
    """Move on to the lease's next messages after a successful handler call.

    Return False if no more messages should be handled. The remaining messages are then released
    when the lease is settled, as if they had never been delivered.
    """
    if not (in_flight.handles_all and in_flight.has_succeeded):
        if isinstance(in_flight, CrossGroupBatch):
            in_flight.distribute()  # Stops the members' timeouts even if the dispatcher is blocked.
        return False
    now = time.monotonic()
    is_out_of_time = now >= in_flight.expires_at or (
        in_flight.run_until is not None and now >= in_flight.run_until
    )
    if is_out_of_time or in_flight.is_lost or in_flight.is_stopping():
        return False
    next_delivery = _next_delivery(in_flight)
    next_handler = get_handler(next_delivery.topic) if next_delivery else None
    previous_handler = in_flight.handler
    if (
        next_delivery is None
        or next_handler is None
        or previous_handler is None
        or next_handler.is_async != previous_handler.is_async
    ):
        return False
    if next_handler.read_payload and validate_payload(next_handler, next_delivery):
        return False  # The error is reported when the message becomes the head.
    if next_handler.coalesce or (
        next_handler.window_ms and is_within_window(next_handler, next_delivery.lease)
    ):
        # The dispatcher applies `coalesce` and `window` when the message becomes the head.
        return False
    if next_handler.resolve:
        next_handler = next_handler.resolve(next_delivery)
    in_flight.started_at = None  # Reset first, so the new handler's timeout doesn't use it.
    in_flight.handler = next_handler
    in_flight.deliveries.append(next_delivery)
    if next_handler.batch is not None:
        _fill_batch(in_flight, next_handler, next_handler.batch)
    if in_flight.is_lost:
        # The lease was lost in the meantime, and the renewer only marked the earlier deliveries.
        for delivery in in_flight.current_batch:
            delivery.mark_lost()
    in_flight.settlement = None
    return True


def is_within_window(handler: Handler[Any], lease: Lease) -> bool:
    """Return whether a message was claimed before its batching window ended."""
    # A token is the server time of the claim in microseconds.
    return handler.window_ms > max(0, lease.token // 1000 - lease.published_ms)


def _fill_batch(in_flight: InFlight, handler: Handler[Any], max_size: int) -> None:
    """Extend a batch with consecutive messages of the same topic and partition."""
    middleware = in_flight.queue.middleware
    partition = partition_key(middleware, in_flight.deliveries[-1].headers)
    while len(in_flight.deliveries) - in_flight.done < max_size:
        next_delivery = _next_delivery(in_flight)
        if next_delivery is None or next_delivery.topic != handler.topic:
            return
        if partition and partition_key(middleware, next_delivery.headers) != partition:
            return
        if handler.read_payload and validate_payload(handler, next_delivery):
            return
        in_flight.deliveries.append(next_delivery)


def _next_delivery(in_flight: InFlight) -> Delivery | None:
    """Return the lease's next message, or None if there is none or it can't be decoded.

    A decoding error is only reported later, when that message is first in its group.
    """
    index = len(in_flight.deliveries) - 1
    if index >= len(in_flight.lease.rest):
        return None
    leased = in_flight.lease.rest[index]
    try:
        content = in_flight.queue.codec.decode(leased.payload)
    except Exception:
        return None
    return Delivery(in_flight.lease, content, in_flight.queue.name, leased)


def handle(in_flight: InFlight) -> None:
    """Run the sync handlers for a lease, each call in a fresh context.

    Database connections and signal handlers are reset after each call. A handler that leaves a
    transaction open fails, and its writes are rolled back.
    """
    clean_connections()
    should_continue = True
    while should_continue:
        fresh_context().run(_handle_next, in_flight)
        restore_signal_handlers()
        clean_connections()
        should_continue = advance(in_flight)


def _handle_next(in_flight: InFlight) -> None:
    # Avoid nullcontext(), which costs as much as a fast handler.
    if (stack := get_middleware_stack(in_flight)) is None:
        _call_next(in_flight, None)
    else:
        with stack as middleware_error:
            _call_next(in_flight, middleware_error)


def _call_next(in_flight: InFlight, middleware_error: BaseException | None) -> None:
    try:
        call(in_flight, middleware_error, check=check_transactions)
    except BaseException as error:
        _report_failure(in_flight, error, check_transactions)


async def handle_async(in_flight: InFlight, check: Callable[[], Awaitable[None]]) -> None:
    """Call an async handler once. The caller must clean up and then call `advance`."""
    async with get_middleware_stack(in_flight) or _NO_MIDDLEWARE as middleware_error:
        try:
            await call_async(in_flight, middleware_error, check=check)
        except BaseException as error:
            await _areport_failure(in_flight, error, check)


def log_internal_error(error: BaseException) -> None:
    """Log an exception that didn't come from a handler.

    If the error left the lease without a settlement, its message is retried.
    """
    log.error(
        "Internal error while handling a message",
        exc_info=error,
        extra={"action": "handling_broke_off"},
    )


def _noop() -> None:
    pass


async def _anoop() -> None:
    pass


# `handle` catches everything, as a worker must, whereas `call` propagates exceptions such as
# KeyboardInterrupt. Callers must wrap `call` in `get_middleware_stack`.


def call(
    in_flight: InFlight,
    middleware_error: BaseException | None = None,
    *,
    check: Callable[[], None] = _noop,
) -> None:
    """Call a sync handler and record the outcome.

    With a `middleware_error`, the attempt fails with that error and the handler is not called.
    `check` runs after the handler. If it raises, the attempt fails and nothing is acknowledged.
    """
    handler, argument = _start_call(in_flight)
    try:
        if middleware_error is not None:
            raise middleware_error
        if signals.message_started.receivers:
            for delivery in in_flight.current_batch:
                signals.send(signals.message_started, handler, delivery=delivery)
        try:
            _get_callable(in_flight, handler)(argument)
        finally:
            if os.getpid() != in_flight.pid:
                exit_fork(sys.exception())
        check()
    except (Exception, SystemExit) as error:
        _report_failure(in_flight, error, check)
    else:
        for arguments in _record_return(in_flight):
            signals.send(signals.message_succeeded, handler, **arguments)


async def call_async(
    in_flight: InFlight,
    middleware_error: BaseException | None = None,
    *,
    check: Callable[[], Awaitable[None]] = _anoop,
) -> None:
    """Await an async handler and record the outcome. See `call`."""
    handler, argument = _start_call(in_flight)
    try:
        if middleware_error is not None:
            raise middleware_error
        if signals.message_started.receivers:
            for delivery in in_flight.current_batch:
                await signals.asend(signals.message_started, handler, delivery=delivery)
        try:
            await _get_callable(in_flight, handler)(argument)
        finally:
            if os.getpid() != in_flight.pid:
                exit_fork(sys.exception())
        await check()
    except (Exception, SystemExit, asyncio.CancelledError) as error:
        await _areport_failure(in_flight, error, check)
    else:
        for arguments in _record_return(in_flight):
            await signals.asend(signals.message_succeeded, handler, **arguments)


def _get_callable(in_flight: InFlight, handler: Handler[Any]) -> Callable[[Any], Any]:
    """Return the handler. If it uses `once`, wrap it to skip messages recorded in the inbox."""
    if not handler.once:
        return handler
    from groupqueue.outbox.exactly_once import acall_once, call_once  # noqa: PLC0415 - optional app with models
    from groupqueue.worker.execution.inbox_prefetch import read_inbox  # noqa: PLC0415 - likewise

    once = functools.partial(
        acall_once if handler.is_async else call_once,
        using=handler.once,
        is_held=lambda: in_flight.expires_at > time.monotonic(),
        first_read=functools.partial(read_inbox, in_flight),
    )
    if handler.defers_once:
        function: Callable[..., Any] = handler.function
        return lambda argument: function(argument, once)
    return functools.partial(once, handler)


def exit_fork(error: BaseException | None) -> NoReturn:
    """Exit a process forked by a handler, without running the parent's cleanup.

    Otherwise, a forked process that returned from the handler would settle and claim
    messages under the worker's id.
    """
    code: object = 0
    if isinstance(error, SystemExit):
        code = 0 if error.code is None else error.code
    elif error is not None:
        traceback.print_exception(error)
        code = 1
    if not isinstance(code, int):
        sys.stderr.write(f"{code}\n")
        code = 1
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


def _start_call(in_flight: InFlight) -> tuple[Handler[Any], Any]:
    """Record the start time, and return the handler and its argument."""
    handler = in_flight.handler
    if handler is None:
        raise RuntimeError("prepare() must succeed before a message is handled")
    in_flight.started_at = time.monotonic()
    if in_flight.run_until is None:
        in_flight.run_until = in_flight.started_at + MAX_RUN_SECONDS
    return handler, in_flight.deliveries[
        in_flight.done
    ] if handler.batch is None else in_flight.current_batch


def _record_return(in_flight: InFlight) -> Sequence[dict[str, Any]]:
    """Record that the handler returned, and return the arguments for `message_succeeded`."""
    if not in_flight.is_lost:
        return _mark_done(in_flight, len(in_flight.deliveries) - in_flight.done)
    # The handler may have stopped early on `lease_lost`. Redis can still hold the lease, for
    # example if only the reply to a renewal was lost, and would then accept an ack.
    arguments = _mark_acknowledged(in_flight)
    if in_flight.current_batch:
        in_flight.settlement = Settlement.release(in_flight.lease, done=in_flight.done)
    return arguments


def _mark_done(in_flight: InFlight, count: int) -> Sequence[dict[str, Any]]:
    """Mark the next `count` messages as done.

    Return the keyword arguments for the `message_succeeded` signal, as one dict per message. If the
    signal has no receivers, return an empty sequence.
    """
    finished = in_flight.current_batch[:count] if signals.message_succeeded.receivers else ()
    in_flight.done += count
    in_flight.has_succeeded = True
    now = time.monotonic()
    seconds = now - (in_flight.started_at or now)
    if in_flight.handler:
        durations = in_flight.metrics.handled[in_flight.handler.label]
        durations.append(seconds)
        if count > 1:
            durations.extend([seconds] * (count - 1))
        if in_flight.queue.history:
            in_flight.add_timing(in_flight.handler.label, seconds, count)
    if not finished:
        return ()
    return [{"delivery": delivery, "duration_seconds": seconds} for delivery in finished]


def _report_failure(in_flight: InFlight, error: BaseException, check: Callable[[], None]) -> None:
    """Record a handler's error and send the signals for the affected messages."""
    handler = in_flight.handler
    with contextlib.suppress(Exception):
        check()
        for arguments in _mark_acknowledged(in_flight):
            signals.send(signals.message_succeeded, handler, **arguments)
    failure = record_failure(in_flight, error)
    if failure is not None:
        signals.send(signals.message_failed, handler, **failure)


async def _areport_failure(
    in_flight: InFlight, error: BaseException, check: Callable[[], Awaitable[None]]
) -> None:
    handler = in_flight.handler
    with contextlib.suppress(Exception):
        await check()
        for arguments in _mark_acknowledged(in_flight):
            await signals.asend(signals.message_succeeded, handler, **arguments)
    failure = record_failure(in_flight, error)
    if failure is not None:
        await signals.asend(signals.message_failed, handler, **failure)


def _mark_acknowledged(in_flight: InFlight) -> Sequence[dict[str, Any]]:
    """Mark messages as done if a batch handler acknowledged them before it failed or stopped."""
    if isinstance(in_flight, CrossGroupBatch):
        in_flight.sort_acknowledged()
    count = in_flight.acknowledged - in_flight.done
    if not count or in_flight.settlement is not None:
        return []
    arguments = _mark_done(in_flight, count)
    if in_flight.current_batch:
        in_flight.settlement = None  # The first unacknowledged message decides the settlement.
    return arguments


# Typed payloads ---------------------------------------------------------------------------


def validate_payload(handler: Handler[Any], delivery: Delivery) -> str:
    """Convert a payload to the handler's declared type.

    Return an error message, or an empty string on success. Callers first check that the handler has
    `read_payload` set, because most handlers don't declare a type.
    """
    read = handler.read_payload
    try:
        if read is not None:
            delivery.convert_payload(read)
    except PayloadMismatch as error:
        return str(error)
    return ""
