"""How is a leased message handled?"""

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
from groupqueue.core.payload_types import PayloadMismatch
from groupqueue.core.text import format_error
from groupqueue.exceptions import CorruptMessage
from groupqueue.handlers import Handler, get_handler
from groupqueue.middleware import partition_key
from groupqueue.worker.execution import failures
from groupqueue.worker.execution.contexts import fresh_context
from groupqueue.worker.execution.databases import (
    aclean_connections,
    arefuse_open_transactions,
    clean_connections,
    refuse_open_transactions,
)
from groupqueue.worker.execution.failures import exhausted, note_failure
from groupqueue.worker.execution.middleware import get_middleware_stack
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.os_signals import restore_reactions

log = logging.getLogger("groupqueue.worker")

# A lease of several messages is settled after this time, and what it has left handed back:
# a crash repeats no more than was handled meanwhile.
LONGEST_RUN_SECONDS = 1.0


def prepare(in_flight: InFlight) -> bool:
    """Find deliveries and handler; False when the lease is settled without being handled."""
    lease, config = in_flight.lease, in_flight.queue
    try:
        content = config.codec.decode(lease.payload)
    except CorruptMessage as error:
        in_flight.error = error
        in_flight.settlement = exhausted(lease, config.policy, "corrupt", str(error))
        return False
    except Exception as error:  # a codec of the project's own may raise anything
        in_flight.error = error
        in_flight.settlement = exhausted(lease, config.policy, "codec", format_error(error))
        return False
    in_flight.deliveries.append(Delivery(lease, content, config.name))
    in_flight.handler = get_handler(content.topic)
    if in_flight.handler is None:
        pause_seconds = failures.pause_seconds(content.topic, lease.group, config.name)
        in_flight.settlement = Settlement.unhandled(lease, pause_seconds, content.topic)
        return False
    policy = in_flight.handler.policy_for(config.policy)
    if policy.is_poison(lease.crashes):
        error_text = (
            f"{lease.crashes} workers died, fell silent or ran out of time while handling"
            " this message"
        )
        settlement = exhausted(lease, policy, "poison", error_text)
        in_flight.settlement = settlement.with_details(content.topic)
        return False
    if in_flight.handler.read_payload and (
        text := misfit(in_flight.handler, in_flight.deliveries[0])
    ):
        settlement = exhausted(lease, policy, "payload", text)
        in_flight.settlement = settlement.with_details(content.topic)
        return False
    in_flight.is_suspect = lease.crashes > 0 and policy.is_poison(lease.crashes + 1)
    if policy.is_poison(1):
        # A crash counts at the head, which might not have caused it: this one must go alone.
        in_flight.handles_all = False
    elif in_flight.handler.batch is not None:
        _fill_batch(in_flight, in_flight.handler, in_flight.handler.batch)
    return True


def advance(in_flight: InFlight) -> bool:
    """Take the next messages of a lease of several, if all has gone well so far.

    What is not taken is handed back with the settlement, as if never delivered.
    """
    if not (in_flight.handles_all and in_flight.has_gone_well):
        return False
    now = time.monotonic()
    is_over = now >= in_flight.expires_at or (
        in_flight.run_until is not None and now >= in_flight.run_until
    )
    if is_over or in_flight.is_lost or in_flight.is_stopping():
        return False
    following = _following(in_flight)
    found = get_handler(following.topic) if following else None
    former = in_flight.handler
    if following is None or found is None or former is None or found.is_async != former.is_async:
        return False
    if found.read_payload and misfit(found, following):
        return False  # That is told once it is the head.
    in_flight.started_at = None  # first: the time of the former call is nothing to the new handler
    in_flight.handler = found
    in_flight.deliveries.append(following)
    if found.batch is not None:
        _fill_batch(in_flight, found, found.batch)
    if in_flight.is_lost:
        # The lease keeper found out meanwhile, and has told those that were there.
        for delivery in in_flight.current_batch:
            delivery.mark_lost()
    in_flight.settlement = None
    return True


def _fill_batch(in_flight: InFlight, handler: Handler[Any], most: int) -> None:
    """Let a batch handler take the messages of its topic and partition that follow."""
    middleware = in_flight.queue.middleware
    partition = partition_key(middleware, in_flight.deliveries[-1].headers)
    while len(in_flight.deliveries) - in_flight.done < most:
        following = _following(in_flight)
        if following is None or following.topic != handler.topic:
            return
        if partition and partition_key(middleware, following.headers) != partition:
            return
        if handler.read_payload and misfit(handler, following):
            return
        in_flight.deliveries.append(following)


def _following(in_flight: InFlight) -> Delivery | None:
    """Return the next message of the lease, if it has one more.

    None for bytes that are no message: that is told once they are the head.
    """
    place = len(in_flight.deliveries) - 1
    if place >= len(in_flight.lease.rest):
        return None
    leased = in_flight.lease.rest[place]
    try:
        content = in_flight.queue.codec.decode(leased.payload)
    except Exception:
        return None
    return Delivery(in_flight.lease, content, in_flight.queue.name, leased)


def handle(in_flight: InFlight) -> None:
    """Call sync handlers, each in a context of its own, between clean-ups of the thread's database
    connections and signals.

    A handler that leaves a transaction open has failed: what it wrote is rolled back.
    """
    clean_connections()
    goes_on = True
    while goes_on:
        fresh_context().run(_handle_next, in_flight)
        restore_reactions()
        clean_connections()
        goes_on = advance(in_flight)


def _handle_next(in_flight: InFlight) -> None:
    if (
        stack := get_middleware_stack(in_flight)
    ) is None:  # a null context costs as much as a quick call
        _call_next(in_flight, None)
    else:
        with stack as middleware_error:
            _call_next(in_flight, middleware_error)


def _call_next(in_flight: InFlight, middleware_error: BaseException | None) -> None:
    try:
        call(in_flight, middleware_error, check=refuse_open_transactions)
    except BaseException as error:
        _tell_failed(in_flight, error, refuse_open_transactions)


async def handle_async(in_flight: InFlight) -> bool:
    """Await an async handler between clean-ups of the database connections.

    Returns whether the lease goes on: then this is to be awaited again, in another context.
    """
    if in_flight.run_until is None:  # else they were cleaned after the call before this one
        await aclean_connections()
    async with get_middleware_stack(in_flight) or contextlib.nullcontext() as middleware_error:
        try:
            await call_async(in_flight, middleware_error, check=arefuse_open_transactions)
        except BaseException as error:
            await _atell_failed(in_flight, error, arefuse_open_transactions)
    await aclean_connections()
    return advance(in_flight)


def _nothing() -> None:
    pass


async def _nothing_async() -> None:
    pass


# `handle` goes on whatever a handler raises, as a worker must; `call` lets through what
# ends a program, such as KeyboardInterrupt. It wants `surroundings` around it.


def call(
    in_flight: InFlight,
    middleware_error: BaseException | None = None,
    *,
    check: Callable[[], None] = _nothing,
) -> None:
    """Call a sync handler and note how the delivery ended.

    With a `middleware_error`, the attempt fails with that error and the handler is not called.
    `check` may raise once the handler is over: then it has failed, and has acknowledged nothing.
    """
    handler, argument = _begun(in_flight)
    try:
        if middleware_error is not None:
            raise middleware_error
        if signals.message_started.receivers:
            for delivery in in_flight.current_batch:
                signals.send(signals.message_started, handler, delivery=delivery)
        try:
            _caller(in_flight, handler)(argument)
        finally:
            if os.getpid() != in_flight.pid:
                leave_fork(sys.exception())
        check()
    except (Exception, SystemExit) as error:
        _tell_failed(in_flight, error, check)
    else:
        for facts in _returned(in_flight):
            signals.send(signals.message_succeeded, handler, **facts)


async def call_async(
    in_flight: InFlight,
    middleware_error: BaseException | None = None,
    *,
    check: Callable[[], Awaitable[None]] = _nothing_async,
) -> None:
    """Await an async handler and note how the delivery ended; see `call`."""
    handler, argument = _begun(in_flight)
    try:
        if middleware_error is not None:
            raise middleware_error
        if signals.message_started.receivers:
            for delivery in in_flight.current_batch:
                await signals.asend(signals.message_started, handler, delivery=delivery)
        try:
            await _caller(in_flight, handler)(argument)
        finally:
            if os.getpid() != in_flight.pid:
                leave_fork(sys.exception())
        await check()
    except (Exception, SystemExit, asyncio.CancelledError) as error:
        await _atell_failed(in_flight, error, check)
    else:
        for facts in _returned(in_flight):
            await signals.asend(signals.message_succeeded, handler, **facts)


def _caller(in_flight: InFlight, handler: Handler[Any]) -> Callable[[Any], Any]:
    """Return what calls a handler: itself, unless messages are to have their effect once."""
    if not handler.once:
        return handler
    from groupqueue.outbox.exactly_once import acall_once, call_once  # noqa: PLC0415 - its app has tables

    return functools.partial(
        acall_once if handler.is_async else call_once,
        handler,
        using=handler.once,
        is_held=lambda: in_flight.expires_at > time.monotonic(),
    )


def leave_fork(error: BaseException | None) -> NoReturn:
    """End a forked process as the interpreter would, but for what belongs to its parent.

    A fork that returned from the handler would settle and claim under the worker's name.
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


def _begun(in_flight: InFlight) -> tuple[Handler[Any], Any]:
    """Note that a handler is about to be called; return it and what to call it with."""
    handler = in_flight.handler
    if handler is None:
        raise RuntimeError("a message is handled only after prepare() said so")
    in_flight.started_at = time.monotonic()
    if in_flight.run_until is None:
        in_flight.run_until = in_flight.started_at + LONGEST_RUN_SECONDS
    return handler, in_flight.deliveries[
        in_flight.done
    ] if handler.batch is None else in_flight.current_batch


def _returned(in_flight: InFlight) -> Sequence[dict[str, Any]]:
    """Record that the handler returned; return the arguments for message_succeeded."""
    if not in_flight.is_lost:
        return _finished(in_flight, len(in_flight.deliveries) - in_flight.done)
    # The handler may have stopped early on `lease_lost`. Redis can still hold the lease, for
    # example if only the reply to a renewal was lost, and would then accept an ack.
    facts = _acknowledged(in_flight)
    if in_flight.current_batch:
        in_flight.settlement = Settlement.release(in_flight.lease, done=in_flight.done)
    return facts


def _finished(in_flight: InFlight, count: int) -> Sequence[dict[str, Any]]:
    """Note the first ones at hand as finished; return what to tell of each, if anybody asks."""
    finished = in_flight.current_batch[:count] if signals.message_succeeded.receivers else ()
    in_flight.done += count
    in_flight.has_gone_well = True
    now = time.monotonic()
    seconds = now - (in_flight.started_at or now)
    if in_flight.handler:
        ended = in_flight.metrics.handled[in_flight.handler.topic]
        ended.append(seconds)
        if count > 1:
            ended.extend([seconds] * (count - 1))
    if not finished:
        return ()
    return [{"delivery": delivery, "duration_seconds": seconds} for delivery in finished]


def _tell_failed(in_flight: InFlight, error: BaseException, check: Callable[[], None]) -> None:
    """Note and tell what a handler's error means for the messages that it was called with."""
    handler = in_flight.handler
    with contextlib.suppress(Exception):
        check()
        for facts in _acknowledged(in_flight):
            signals.send(signals.message_succeeded, handler, **facts)
    failure = note_failure(in_flight, error)
    if failure is not None:
        signals.send(signals.message_failed, handler, **failure)


async def _atell_failed(
    in_flight: InFlight, error: BaseException, check: Callable[[], Awaitable[None]]
) -> None:
    handler = in_flight.handler
    with contextlib.suppress(Exception):
        await check()
        for facts in _acknowledged(in_flight):
            await signals.asend(signals.message_succeeded, handler, **facts)
    failure = note_failure(in_flight, error)
    if failure is not None:
        await signals.asend(signals.message_failed, handler, **failure)


def _acknowledged(in_flight: InFlight) -> Sequence[dict[str, Any]]:
    """Note as finished what a batch handler acknowledged before it raised an error."""
    count = in_flight.acknowledged - in_flight.done
    if not count or in_flight.settlement is not None:
        return []
    facts = _finished(in_flight, count)
    if in_flight.current_batch:
        in_flight.settlement = None  # that of the first one which is not acknowledged is to come
    return facts


# Typed payloads ---------------------------------------------------------------------------


def misfit(handler: Handler[Any], delivery: Delivery) -> str:
    """Give a delivery's payload the handler's type; return what does not fit, or an empty text.

    For a handler with `read_payload`; callers look first, as most handlers have none.
    """
    read = handler.read_payload
    try:
        if read is not None:
            delivery.convert_payload(read)
    except PayloadMismatch as error:
        return str(error)
    return ""
