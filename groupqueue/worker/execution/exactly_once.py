"""Call a handler so that each message affects the database exactly once.

Message ids are looked up in the inbox before the handler runs, and inserted as the last write of
its transaction. No inbox row is locked in between, so a stuck worker does not block a redelivery.
If two workers handle a message at the same time, the second to finish is rolled back.

Besides a record per message, the inbox has a *fence* per group: a row with the fencing token of the
lease under which the group's last transaction was committed. See queries.py.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any

from asgiref.sync import sync_to_async
from django.db import IntegrityError, connections

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.delivery import Delivery
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.task_errors import AlreadyDeclined, decode_error
from groupqueue.database.scope import once_database
from groupqueue.exceptions import GroupQueueError, Snooze, StaleLease, TaskCancelled
from groupqueue.outbox.inbox import queries as inbox_queries
from groupqueue.outbox.inbox.transaction import autocommit, handler_transaction
from groupqueue.queues import get_queue
from groupqueue.worker.execution.failures import InboxIntegrityError

log = logging.getLogger("groupqueue.worker")

MAX_TRIES = 3
# PostgreSQL soon ends the transaction of a dead host, but MySQL can take hours.
SNOOZE_SECONDS = {"postgresql": 2.0, "mysql": 10.0}
UNVERIFIED_SNOOZE_SECONDS = 1.0
STALE_READS_HINT = (
    "This also happens if a database proxy sends reads to a replica. Route every statement on the"
    " groupqueue_outbox_ tables to the primary"
)

Reader = Callable[[str, list[Delivery]], inbox_queries.State]


class _Conflict(Exception):
    """The handler's transaction was rolled back because another worker changed the inbox."""


def _ignore() -> None:
    pass


def call_once(
    handler: Callable[[Any], object],
    argument: Delivery | list[Delivery],
    using: str,
    *,
    has_lease: Callable[[], bool],
    first_read: Reader | None = None,
    on_commit: Callable[[], None] = _ignore,
    on_error: Callable[[], None] = _ignore,
    idle_seconds: float | None = None,
    verifies_lease: bool = False,
    ending: inbox_queries.Ending | None = None,
) -> Any:
    """Call a handler, skipping the messages that have already been handled.

    Args:
        handler: The function to call.
        argument: A delivery, or the list of deliveries for a batch handler.
        using: Alias of the database.
        has_lease: Returns whether the lease is still valid by the worker's clock.
        first_read: The function that reads the inbox the first time. It may return a prefetched
            state.
        on_commit: Called as soon as all messages are known to be in the inbox, before the commit
            hooks run.
        on_error: Called after a rollback or a failed commit hook, before any other query can run.
        idle_seconds: How long PostgreSQL keeps the transaction open after the inbox write, if this
            process stops responding.
        verifies_lease: Whether to commit only if Redis confirms the lease after the inbox write.
        ending: What to record instead of a success.

    Returns:
        The return value of the call that was committed, or None if all messages were skipped.

    Raises:
        StaleLease: If a lease has ended. Nothing is committed.
        Snooze: If an earlier delivery's transaction is still open, or the lease can't be verified.
        AlreadyDeclined: If an earlier delivery of one of the messages was declined.
        TaskCancelled: If an earlier delivery was cancelled.
    """
    for read in _get_readers(first_read):
        attempt = _attempt(
            argument,
            using,
            has_lease,
            read,
            on_commit,
            on_error,
            idle_seconds,
            verifies_lease=verifies_lease,
            ending=ending,
        )
        # Not contextlib.suppress(), which from Python 3.12 replaces a handler's exception group
        # with a copy that has lost its class and attributes.
        try:
            with attempt as unhandled:
                return handler(unhandled) if unhandled else None
        except _Conflict:
            continue  # The next attempt skips the messages that the other worker has handled.
    raise _repeated_conflict(argument)


async def acall_once(
    handler: Callable[[Any], Awaitable[object]],
    argument: Delivery | list[Delivery],
    using: str,
    *,
    has_lease: Callable[[], bool],
    first_read: Reader | None = None,
    on_commit: Callable[[], None] = _ignore,
    on_error: Callable[[], None] = _ignore,
    idle_seconds: float | None = None,
    verifies_lease: bool = False,
) -> Any:
    """Async version of `call_once`. The transaction runs in the same thread as the queries."""
    for read in _get_readers(first_read):
        attempt = _attempt(
            argument,
            using,
            has_lease,
            read,
            on_commit,
            on_error,
            idle_seconds,
            verifies_lease=verifies_lease,
        )
        # This spells out `with attempt`, because entering and leaving it run blocking queries.
        unhandled = await sync_to_async(attempt.__enter__)()
        end = sync_to_async(attempt.__exit__)
        try:  # Not contextlib.suppress(); see call_once().
            try:
                value = await handler(unhandled) if unhandled else None
            except BaseException as error:
                await end(type(error), error, error.__traceback__)
                raise
            await end(None, None, None)
            return value
        except _Conflict:
            continue
    raise _repeated_conflict(argument)


def read_errors(using: str, handled: Sequence[Delivery]) -> dict[str, inbox_queries.Ending]:
    """Return the endings of the declined and cancelled messages, by id.

    A superseded message is skipped like a committed one. Its delivery is told its survivor.
    """
    endings = inbox_queries.read_endings(using, handled[0].queue, [item.id for item in handled])
    for delivery in handled:
        ending = endings.get(delivery.id)
        if ending and ending.outcome == inbox_queries.SUPERSEDED:
            delivery._survivor_id = endings.pop(delivery.id).error.decode()
    return endings


def to_error(ending: inbox_queries.Ending, queue: str) -> AlreadyDeclined | TaskCancelled:
    """Return the error that makes a delivery end as an earlier one has."""
    if ending.outcome == "cancelled":
        return TaskCancelled()
    return AlreadyDeclined(decode_error(ending.error, conf.get_config(queue).codec))


def _repeated_conflict(argument: Delivery | list[Delivery]) -> StaleLease:
    error = StaleLease(_as_list(argument)[0].lease)
    error.args = (f"the inbox changed during {MAX_TRIES} attempts. {STALE_READS_HINT}",)
    return error


def _get_readers(first_read: Reader | None) -> list[Reader]:
    """Return the function that reads the inbox for each attempt."""
    readers: list[Reader] = [inbox_queries.read] * MAX_TRIES
    if first_read:
        readers[0] = first_read
    return readers


@contextlib.contextmanager
def _attempt(  # noqa: PLR0917
    argument: Delivery | list[Delivery],
    using: str,
    has_lease: Callable[[], bool],
    read: Reader,
    on_commit: Callable[[], None],
    on_error: Callable[[], None],
    idle_seconds: float | None,
    *,
    verifies_lease: bool,
    ending: inbox_queries.Ending | None = None,
) -> Iterator[Delivery | list[Delivery] | None]:
    """Open a transaction and yield the messages that haven't been handled yet, if any.

    The same transaction records them in the inbox as handled. See `call_once` for the arguments.
    """
    deliveries = _as_list(argument)
    with autocommit(using):
        state = _read_inbox(using, deliveries, read)
        new = _skip_handled(using, deliveries, state, has_lease)
        if not new:
            on_commit()
            yield None
            return

        once_database.set(using)  # The handler's own messages are published through this database.
        # These show where an error came from: the handler, the inbox write, or anything later.
        has_handler_returned = False
        is_recorded = False
        try:
            with handler_transaction(using, has_lease, on_commit):
                # Pass a copy, because a batch handler may modify the list.
                yield list(new) if isinstance(argument, list) else new[0]
                _check_lease(deliveries, has_lease)
                has_handler_returned = True
                inbox_queries.record(using, new, state.fences, idle_seconds)
                is_recorded = True
                if ending:
                    inbox_queries.record_ending(using, new[0], ending)
                if verifies_lease:
                    _verify_lease(deliveries[0])
                # Check again, because the insert may have waited for another transaction.
                _check_lease(deliveries, has_lease)
        except BaseException as error:
            on_error()
            for delivery in new:
                delivery.take_back()  # Undo any acknowledge() by the handler.
            if isinstance(error, IntegrityError) and not is_recorded:
                _diagnose_integrity_error(
                    error, using, deliveries, state, is_from_inbox=has_handler_returned
                )
            raise
        finally:
            once_database.set("")


def _read_inbox(using: str, deliveries: list[Delivery], read: Reader) -> inbox_queries.State:
    """Return the state of the inbox, or raise Snooze or StaleLease if the handler mustn't run."""
    state = read(using, deliveries)
    if _has_committed_since(using, deliveries, state):
        state = inbox_queries.read(using, deliveries)
    if state.fences:
        _check_fences(deliveries, state)
    return state


def _skip_handled(
    using: str,
    deliveries: list[Delivery],
    state: inbox_queries.State,
    has_lease: Callable[[], bool],
) -> list[Delivery]:
    """Acknowledge the messages that have already been handled, and return the others."""
    # A batch can contain an id twice if a publisher sent it again.
    by_id = {delivery.id: delivery for delivery in deliveries}
    new = [delivery for delivery in by_id.values() if delivery.id not in state.handled_ids]
    repeated_ids = state.handled_ids.intersection(by_id)
    if not repeated_ids:
        return new

    # Postpone the expiry of the records, because these messages may be delivered yet again.
    queue = deliveries[0].queue
    if connections[using].vendor == "sqlite":
        with handler_transaction(using, has_lease):  # This waits for SQLite's write lock.
            inbox_queries.refresh(using, queue, repeated_ids)
    else:  # On a server, a single statement leaves no transaction open if this host dies.
        inbox_queries.refresh(using, queue, repeated_ids)
    endings = read_errors(using, [by_id[message_id] for message_id in repeated_ids])
    # A failure in the rest of the batch must not count against already handled messages.
    for delivery in deliveries:
        if delivery.id in endings:  # If others are unfinished too, the batch will be split.
            raise to_error(endings[delivery.id], queue)
        if delivery.id in repeated_ids:
            delivery.acknowledge()
    return new


def _check_lease(deliveries: list[Delivery], has_lease: Callable[[], bool]) -> None:
    """Raise StaleLease if the worker knows, without asking Redis, that a lease has ended."""
    # A handler that has seen `lease_lost` may have returned with half of its work done.
    if any(delivery.lease_lost for delivery in deliveries) or not has_lease():
        raise StaleLease(deliveries[0].lease)


def _diagnose_integrity_error(
    error: IntegrityError,
    using: str,
    deliveries: list[Delivery],
    state_before: inbox_queries.State,
    *,
    is_from_inbox: bool,
) -> None:
    """Raise a more specific error, unless `error` is an ordinary failure of the handler."""
    # A race with another worker may violate the handler's constraints before the inbox's.
    if inbox_queries.read(using, deliveries) != state_before:
        raise _Conflict from error
    if is_from_inbox:
        text = f"the inbox rejected a write, but seems unchanged. {STALE_READS_HINT}"
        raise InboxIntegrityError(text) from error


def _has_committed_since(
    using: str, deliveries: list[Delivery], state: inbox_queries.State
) -> bool:
    """Return whether an earlier delivery has committed since `state` was read.

    Snooze if its transaction is still open, because the handler would only wait for its locks.
    """
    # Such a transaction has recorded the first unhandled message of each of its leases, so only
    # those messages need a probe.
    heads = {}
    for delivery in reversed(deliveries):  # A lease's first message is assigned last.
        is_redelivery = delivery.deliveries > 1
        if is_redelivery and delivery.id not in state.handled_ids:
            heads[delivery.lease_key] = delivery
    has_committed = False
    for delivery in heads.values():
        is_recorded = inbox_queries.probe(using, delivery)
        if is_recorded is None:  # The record is locked.
            log.warning(
                "Group %r is waiting for an earlier delivery's transaction in database %r to end."
                " If that worker's host is down, terminate its database session",
                delivery.group,
                using,
                extra={
                    "action": "inbox_locked",
                    "group": delivery.group,
                    "queue": delivery.queue,
                    "database": using,
                },
            )
            raise Snooze(SNOOZE_SECONDS[connections[using].vendor])
        if is_recorded:
            has_committed = True
    return has_committed


def _check_fences(deliveries: list[Delivery], state: inbox_queries.State) -> None:
    """Raise StaleLease if the inbox shows that a newer lease has replaced a delivery's lease."""
    leases = {(delivery.lease_key, delivery.fencing_token): delivery for delivery in deliveries}
    for (lease_key, token), delivery in leases.items():
        fence = state.fences.get(lease_key)
        # A larger token usually means a later lease, but tokens also restart from the clock when
        # Redis loses its data. Only Redis can tell the two cases apart.
        if fence and fence.token > token and not _owns_lock(delivery):
            raise StaleLease(delivery.lease)


def _verify_lease(delivery: Delivery) -> None:
    try:
        is_current = _owns_lock(delivery)
    except GroupQueueError as error:  # The handler hasn't failed, so this mustn't use an attempt.
        raise Snooze(UNVERIFIED_SNOOZE_SECONDS) from error
    if not is_current:
        raise StaleLease(delivery.lease)


def _owns_lock(delivery: Delivery) -> bool:
    """Ask Redis whether a delivery's lease is the current one."""
    name = delivery.lease_key.decode(errors="surrogateescape")
    flow = conf.get_config(delivery.queue).shards.run_for_group(
        name, lambda prefix: calls.inspection.explain(prefix, name, decode_explanation)
    )
    return get_queue(delivery.queue).run(flow).group.token == delivery.fencing_token


def _as_list(argument: Delivery | list[Delivery]) -> list[Delivery]:
    return argument if isinstance(argument, list) else [argument]
