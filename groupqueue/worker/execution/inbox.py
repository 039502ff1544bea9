"""Connect the calls of `once` handlers to the inbox. Requires the outbox app.

The *inbox* is a table of handled messages, which is written in the handler's own transaction.
`handler.once` is the alias of its database.

The inbox can safely be read at any time after the claim. If another worker commits after the read,
recording the message fails and the call is rolled back.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Literal, cast

from django.db import connections, transaction

from groupqueue import conf, signals
from groupqueue.core.delivery import Delivery
from groupqueue.core.task_errors import AlreadyDeclined, encode_error, serialize_error
from groupqueue.core.text_formatting import format_error
from groupqueue.database.query_timeouts import query_timeout
from groupqueue.exceptions import GroupQueueError, Snooze, StaleLease, TaskCancelled
from groupqueue.outbox.inbox import queries as inbox_queries
from groupqueue.outbox.inbox import removals
from groupqueue.outbox.inbox.transaction import autocommit
from groupqueue.worker.call import AttemptOutcome, HandlerCall
from groupqueue.worker.execution.exactly_once import acall_once, call_once, read_errors, to_error
from groupqueue.worker.execution.failures import was_asked_to_stop

MIN_IDLE_SECONDS = 5.0
"""The least time that `once` allows between the inbox write and the commit."""


def run_once(call: HandlerCall, function: Callable[[Any], Any], argument: Any) -> Any:
    """Call a function in the transaction of `once`. For an async handler, return a coroutine."""
    handler = call.handler
    run = acall_once if handler.is_async else call_once
    return run(
        function,
        argument,
        using=handler.once,
        has_lease=partial(_has_lease, call),
        first_read=partial(read_inbox, call),
        on_commit=call.record_commit,
        on_error=call.record_error,
        idle_seconds=_get_idle_seconds(call),
        verifies_lease=_must_verify_lease(call),
    )


def record_ending(
    call: HandlerCall, outcome: AttemptOutcome, error: BaseException, finished: Sequence[Delivery]
) -> BaseException:
    """Record that an error declines or cancels a call. Return the error to settle it with.

    The group is about to continue. If only Redis knew why, a loss would run the message again, and
    it could commit behind its successors.
    """
    delivery = call.get_unfinished(finished)[0]
    try:
        is_written = _write_ending(call, delivery, outcome, error)
    except (AlreadyDeclined, TaskCancelled) as earlier:
        return earlier
    except Exception as cause:
        if was_asked_to_stop(call):  # Redis removes it in any case.
            return error
        if isinstance(cause, Snooze | StaleLease):
            return cause
        unrecorded = GroupQueueError(
            f"the call was {outcome}, but the inbox could not record that: {format_error(cause)}"
        )
        unrecorded.__cause__ = cause  # It decides whether this is an outage.
        return unrecorded
    if not is_written:  # The call has committed after all, here or in another worker.
        call.record_commit()
        _recover_result(call)
    return error


def read_inbox(
    call: HandlerCall, using: str, deliveries: Sequence[Delivery]
) -> inbox_queries.State:
    """Return the inbox state of the deliveries, and record the messages that they superseded.

    If possible, the same query also reads and caches the state of prefetched messages.
    """
    for owned in call.leases:
        # The dispatcher has recorded these, unless a middleware has selected another database, or
        # a worker of an older release has merged them.
        if owned.superseded_ids:
            inbox_queries.record_superseded(using, owned.deliveries[0], owned.superseded_ids)
    is_batch = len(call.deliveries) > 1
    # A middleware or receiver may point the alias at a different database for each message.
    may_switch_database = call.queue.middleware or signals.message_started.receivers
    if is_batch or may_switch_database:
        return inbox_queries.read(using, deliveries)
    if call.inbox:  # Another call has read it in advance.
        return call.inbox

    others = _reserve_queued_calls(call, using)
    prefetched = [other.deliveries[0] for other in others]
    state = inbox_queries.read(using, [*deliveries, *prefetched])
    for other in others:
        other.inbox = state.of(other.deliveries[0])
    return state.of(deliveries[0])


def supersede(
    using: str, survivor: Delivery, replaced_ids: Sequence[str], earlier_ids: Sequence[str]
) -> bool | None:
    """Return whether a message may replace others. On a durable queue, record that it does.

    `earlier_ids` are the messages that the first of those has replaced. None means that another
    call holds SQLite's write lock, so that the group's call couldn't run now either.
    """
    if not conf.get_config(survivor.queue).durable:
        if is_recorded(using, survivor) is not False:  # None means unknown.
            return False
        with autocommit(using):
            return not inbox_queries.has_any_run(using, survivor.queue, replaced_ids)
    with autocommit(using):
        # Unlike the records, this includes what older workers have handled.
        if inbox_queries.read(using, [survivor]).handled_ids:
            return False
    inbox = removals.Inbox(using, survivor.queue, survivor.group)
    try:
        return removals.supersede(inbox, survivor.id, replaced_ids, earlier_ids)
    except removals.Locked:
        return None if connections[using].vendor == "sqlite" else False


def is_withdrawn(using: str, delivery: Delivery) -> bool:
    """Return whether `cancel()` has kept a message from replacing others."""
    inbox = removals.Inbox(using, delivery.queue, delivery.group)
    with autocommit(using):
        return removals.is_withdrawn(inbox, delivery.id)


def recover_commit(call: HandlerCall) -> bool:
    """Mark a call as committed if the inbox has all of its messages, and return whether it is.

    For a call whose handler can't start, because a required middleware has failed. If its first
    message was declined or cancelled, raise the error that repeats that.
    """
    deliveries = call.deliveries
    using = call.handler.once
    endings: dict[str, inbox_queries.Ending] = {}
    with contextlib.suppress(Exception):  # The inbox may depend on the middleware that failed.
        with autocommit(using), query_timeout(connections[using]), transaction.atomic(using=using):
            handled_ids = inbox_queries.read(using, deliveries).handled_ids
            if handled_ids:
                endings = read_errors(using, deliveries)
        if not endings and all(delivery.id in handled_ids for delivery in deliveries):
            call.record_commit()
            _recover_result(call)
    if ending := endings.get(deliveries[0].id):
        raise to_error(ending, call.queue.name)
    return call.is_committed


def is_recorded(using: str, delivery: Delivery) -> bool | None:
    """Return whether an earlier delivery of a message has a record, or None if it may get one.

    The connection stays open. The dispatcher, which calls this, applies CONN_MAX_AGE to it.
    """
    with autocommit(using):
        if delivery.id in inbox_queries.read(using, [delivery]).handled_ids:
            return True
        # A dead process's transaction may still be open. Its record is invisible, but not its lock.
        return inbox_queries.probe(using, delivery)


def read_ending(using: str, delivery: Delivery) -> inbox_queries.Ending | None:
    """Return the ending of a message for which `is_recorded` is true, or None if it succeeded."""
    with autocommit(using):
        return read_errors(using, [delivery]).get(delivery.id)


def _write_ending(
    call: HandlerCall, delivery: Delivery, outcome: AttemptOutcome, error: BaseException
) -> bool:
    """Record an ending, and return False if the message turns out to have succeeded."""
    stored = serialize_error(error)._replace(
        is_expected=outcome is AttemptOutcome.DECLINED,
        is_cancelled=outcome is AttemptOutcome.CANCELLED,
    )
    if not conf.get_result_ms(delivery.topic, delivery.payload):  # The text mustn't be stored.
        stored = stored._replace(traceback="", message="")
    encoded = encode_error(stored, delivery.topic, call.queue.codec)
    name = cast(Literal["declined", "cancelled"], outcome.value)
    # The superseded messages share the ending, and `read_inbox` has given them records.
    ending = inbox_queries.Ending(name, encoded, call.leases[0].superseded_ids)
    has_run = call_once(
        lambda _: True,
        delivery,
        using=call.handler.once,
        has_lease=partial(_has_lease, call),
        idle_seconds=_get_idle_seconds(call),
        verifies_lease=_must_verify_lease(call),
        ending=ending,
    )
    return bool(has_run)


def _recover_result(call: HandlerCall) -> None:
    """If a committed call is a task, give its settlement a result to store."""
    delivery = call.deliveries[0]
    if call.handler.get_result and delivery.task_result is None:
        with contextlib.suppress(GroupQueueError):
            delivery.task_result = call.handler.get_result(delivery)


def _has_lease(call: HandlerCall) -> bool:
    return call.expires_at > time.monotonic()


def _get_idle_seconds(call: HandlerCall) -> float:
    return max(call.leases[0].source.visibility_seconds, MIN_IDLE_SECONDS)


def _must_verify_lease(call: HandlerCall) -> bool:
    # If Redis loses this message during the call, the restored copy may be coalesced with messages
    # that this call hasn't seen. After a commit, the inbox would skip the copy, and so those
    # messages too. Therefore only commit if Redis confirms the lease. Without DURABLE there is
    # usually no copy, and rolling back would lose the message.
    return call.handler.coalesce and call.queue.durable


def _reserve_queued_calls(call: HandlerCall, using: str) -> list[HandlerCall]:
    """Return the queued calls whose inbox state this call will read together with its own."""
    others = []
    for other in list(call.queued):  # Other threads change the original.
        has_same_inbox = other.handler.once == using and other.queue is call.queue
        if has_same_inbox and len(other.deliveries) == 1 and not other.is_inbox_requested:
            # Without this flag, every handler that starts during the query would repeat it.
            other.is_inbox_requested = True
            others.append(other)
    return others
