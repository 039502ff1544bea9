"""Cancel a message, whether it is in Redis, in the outbox or waiting for a commit.

The message is looked for in the caller's open transaction, then in the database, then in Redis.
What is found becomes a `Cancellation`, the request for `cancel_message.lua`. That script decides
the outcome even if the message hasn't reached Redis yet, because a sender may be sending it. The
message's other copies are deleted only after the script has cancelled it.

SQLite allows only one writer, and a running task may hold the lock until it is asked to stop.
There, that request therefore goes to Redis first, and is saved in the database afterwards.

A task is *merged* if it has superseded other calls through `coalesce`. Cancelling that task would
cancel their work too, so only an operator may do it.

For a `once` task on a durable queue, the inbox has the last word; see inbox_cancellation.py.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping
from enum import StrEnum
from functools import partial
from typing import NamedTuple

from django.db import connections

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls.tasks import Cancellation
from groupqueue.core.inspection.message_finder import find_in_group
from groupqueue.core.inspection.stored_messages import decode_body
from groupqueue.core.messages import Envelope
from groupqueue.core.operations import cancellation
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox import own_connections
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.row_inspector import OutboxUnavailable, translate_errors
from groupqueue.publishing import transactions
from groupqueue.queues import Queue
from groupqueue.queues.unsent_messages import try_to_send


class CancelStatus(StrEnum):
    """The outcome of a cancellation. Most values are replies of `cancel_message.lua`."""

    CANCELLED = "ok"
    ALREADY_CANCELLED = "removed"
    ASKED = "asked"
    """A worker has claimed the task, which was asked to stop."""
    LEASED = "leased"
    """A worker has claimed the message. It wasn't asked to stop, which only a task can be."""
    MERGED = "merged"
    """The task may have superseded other calls, which depend on its run."""
    TOO_LATE = "too late"
    """A `once` task was removed from Redis, but one of its calls has committed, or is doing so."""
    GONE = "gone"

    @property
    def is_cancelled(self) -> bool:
        """Whether the message will never start."""
        return self in (CancelStatus.CANCELLED, CancelStatus.ALREADY_CANCELLED)


class _Row(NamedTuple):
    """A message's row in the outbox table or among a durable queue's kept rows."""

    envelope: Envelope
    using: str
    database: str
    """The name by which Redis knows the database."""
    outbox_key: int | None = None
    """The primary key, if the row is in the outbox table."""
    is_rejected: bool = False


class _Target(NamedTuple):
    """A message to cancel, and its copies outside Redis."""

    request: Cancellation
    row: _Row | None
    is_unsent: bool
    """Whether the caller has published it in a transaction that is still open."""


@contextlib.contextmanager
def _raise_public_errors() -> Iterator[None]:
    try:
        yield
    except OutboxUnavailable as error:
        raise ServerUnavailable(str(error)) from error


@_raise_public_errors()
def cancel_message(
    queue: Queue,
    message_id: str,
    group: str = "",
    *,
    is_task: bool,
    duplicate_id: str = "",
) -> CancelStatus:
    """Cancel a message wherever it waits.

    Args:
        queue: The message's queue.
        message_id: The message's id.
        group: The message's group. Needed if the message has neither a row nor a task record.
        is_task: True if the project's code is cancelling a task, and False for an operator. Only
            an operator can cancel a plain message, a merged task, or a `once` task that has
            already committed. Such a task may have to be removed if it has halted its group.
        duplicate_id: The id by which the caller knows the task, if that call was a duplicate. After
            a loss, its row could be sent as an original, so the inbox cancels it too.

    Raises:
        ServerUnavailable: If Redis or one of the queue's databases is unavailable.
    """
    if not _is_valid_id(message_id):
        return CancelStatus.GONE
    databases = get_outbox_databases(queue.name)
    asks_first = any(connections[using].vendor == "sqlite" for using in databases)
    try:
        target = _find_target(queue, message_id, group, is_task=is_task)
    except OutboxUnavailable:
        if asks_first:  # Except in WAL mode, a large transaction blocks readers too.
            request = _build_stored_request(queue, message_id, group, assume_task=is_task)
            if status := _ask_to_stop(queue, request._replace(keeps_merged=is_task)):
                return status
        raise
    if target is None:
        return CancelStatus.GONE

    request = target.request._replace(
        may_stop=True,
        # With this flag, the script replies MERGED instead of cancelling a merged task.
        keeps_merged=is_task,
        # No worker has seen an unsent call, so it can't have superseded others.
        may_be_merged=target.request.may_be_merged and not target.is_unsent,
    )
    needs_write_lock = asks_first and conf.get_config(queue.name).durable
    if needs_write_lock and (status := _ask_to_stop(queue, request)):
        return status
    target = target._replace(request=request)
    if conf.get_config(queue.name).durable and _targets_task(request):
        return _cancel_durable_task(queue, target, duplicate_id)
    return _cancel(queue, target)


def purge_messages(
    queue: Queue,
    canceller: cancellation.Canceller,
    groups: Mapping[str, str],
    retentions_ms: Mapping[str, int | None],
    topics: Mapping[str, str],
) -> None:
    """Cancel a batch of messages for a purge, which asks no running task to stop.

    Args:
        queue: The messages' queue.
        canceller: Receives the status of each message, even if a later one raises an error.
        groups: The messages' groups by id, in the order in which to cancel them.
        retentions_ms: The `retention_ms` of the messages that were seen in Redis, by id.
        topics: The topics or tasks of those messages, by id.
    """
    ids = list(filter(_is_valid_id, groups))
    find_rows = partial(_find_rows, queue.name, ids)
    rows = own_connections.run_with_new_snapshot(find_rows, get_outbox_databases(queue.name))
    dedup_ms = _get_dedup_window_ms(queue.name)
    targets = []
    for message_id in ids:
        group = groups[message_id]
        row = rows.get(message_id)
        if row and not transactions.find_unsent(queue.name, message_id):
            targets.append(_Target(_build_row_request(queue.name, row), row, is_unsent=False))
        elif message_id in retentions_ms:
            request = Cancellation(group, message_id, retentions_ms[message_id], dedup_ms=dedup_ms)
            targets.append(_Target(request, row=None, is_unsent=False))
        elif target := _find_target(queue, message_id, group, is_task=False):
            targets.append(target)

    # Results for unsent tasks would copy the outbox's backlog to Redis, even beyond `maxmemory`.
    requests = [
        target.request._replace(body=b"", topic=topics.get(target.request.id, ""))
        for target in targets
    ]
    try:
        queue.run(canceller.cancel(queue.shards, requests))
    finally:
        for target in targets:
            status = canceller.statuses.get(target.request.id)
            if status and CancelStatus(status).is_cancelled:
                _delete_copies(queue.name, target)


def _is_valid_id(message_id: str) -> bool:
    return message_id.isascii() and message_id.isalnum()  # Databases reject some other characters.


def _find_target(queue: Queue, message_id: str, group: str, *, is_task: bool) -> _Target | None:
    """Find a message, or return None if it is unknown or the caller may not cancel it."""
    # Look in the order in which a message moves, so that it can't be missed.
    unsent = transactions.find_unsent(queue.name, message_id)
    find_rows = partial(_find_rows, queue.name, [message_id])
    databases = get_outbox_databases(queue.name)
    # No other connection can see an unsent message's row.
    rows = find_rows() if unsent else own_connections.run_with_new_snapshot(find_rows, databases)
    row = rows.get(message_id)
    if row:
        request = _build_row_request(queue.name, row)
    elif unsent:
        request = _build_envelope_request(queue.name, unsent, source="caller")
    else:
        request = _build_stored_request(queue, message_id, group, assume_task=is_task)
    if not request.group:  # The script can only search one group.
        return None
    if is_task and not _may_project_cancel(queue.name, request):
        return None
    return _Target(request, row, is_unsent=unsent is not None)


def _cancel_durable_task(queue: Queue, target: _Target, duplicate_id: str) -> CancelStatus:
    """Like `_cancel`, but only report a `once` task as cancelled if its inbox has recorded that."""
    from groupqueue.queues import inbox_cancellation  # noqa: PLC0415 - needs the outbox app

    request = target.request
    inboxes = inbox_cancellation.find_inboxes(queue.name, request)
    may_coalesce = request.may_be_merged or not request.body
    # The inbox learns of a merge before Redis does, and remembers it after a failover.
    if request.keeps_merged and may_coalesce:
        is_withdrawn = inbox_cancellation.withdraw(inboxes, request.id)
        if not is_withdrawn:
            return CancelStatus.MERGED
    # Redis goes first, because a running task or a dead letter must get no record.
    status = _cancel(queue, target)
    if status.is_cancelled:
        for message_id in filter(None, (request.id, duplicate_id)):
            if not inbox_cancellation.record(inboxes, message_id):
                return CancelStatus.TOO_LATE
    return status


def _cancel(queue: Queue, target: _Target) -> CancelStatus:
    """Run the script, and delete the message's other copies if it was cancelled."""
    request, row, _is_unsent = target
    message_id = request.id
    # The script can't tell an unsent call from a merged, lost one, so try to send it first.
    is_absent = False
    if request.keeps_merged and request.may_be_merged and row and row.outbox_key is not None:
        is_absent = try_to_send(queue.name, message_id) is not None
    flow = partial(cancellation.cancel, request=request)
    reply = queue.run(queue.shards.run_for_group(request.group, flow))
    status = CancelStatus(reply)
    if status is CancelStatus.MERGED and is_absent:
        raise ServerUnavailable(
            f"nothing was changed, because task {message_id} coalesces, and could not be sent from"
            " the outbox to Redis yet; try again"
        )
    if status is CancelStatus.LEASED and _targets_task(request):
        return CancelStatus.ASKED
    if status.is_cancelled:
        _delete_copies(queue.name, target)
    return status


def _ask_to_stop(queue: Queue, request: Cancellation) -> CancelStatus | None:
    """Ask a task to stop, and then try to save that. Return None if it isn't leased."""
    if not request.group or not _targets_task(request):
        return None
    ask = partial(cancellation.ask_to_stop, request=request)
    status = CancelStatus(queue.run(queue.shards.run_for_group(request.group, ask)))
    if status is CancelStatus.MERGED:
        return status
    if status is not CancelStatus.LEASED:
        return None

    # As an operator's action, the same call also deletes the task's row.
    save = partial(cancellation.cancel, request=request._replace(asks_only=True))
    try:
        reply = queue.run(queue.shards.run_for_group(request.group, save))
    except ServerUnavailable:  # The task may still hold the lock. The relay deletes the row later.
        return CancelStatus.ASKED
    has_lost_request = CancelStatus(reply) in (CancelStatus.GONE, CancelStatus.MERGED)
    return None if has_lost_request else CancelStatus.ASKED


def _targets_task(request: Cancellation) -> bool:
    return request.retention_ms is not None  # Only tasks have results to retain.


def _may_project_cancel(queue: str, request: Cancellation) -> bool:
    """Return whether the message is a task that hasn't taken effect. Others need an operator."""
    return _targets_task(request) and not _is_recorded(queue, request)


def _find_rows(queue: str, message_ids: Collection[str]) -> dict[str, _Row]:
    """Return the messages' rows by id, except those of dead letters."""
    found: dict[str, _Row] = {}
    for using in get_outbox_databases(queue):
        if missing_ids := set(message_ids) - found.keys():
            with translate_errors(using):
                found |= _read_rows(queue, using, missing_ids)
    return found


def _read_rows(queue: str, using: str, message_ids: set[str]) -> dict[str, _Row]:
    from groupqueue.outbox import queries  # noqa: PLC0415 - needs the outbox app
    from groupqueue.outbox.durable.rows import KeptRows  # noqa: PLC0415 - likewise

    found = {}
    database = queries.read_database_name(using)
    # Rows move from the outbox table to the kept rows, so the opposite order could miss one.
    pending = queries.find(using, message_ids, "id, envelope, queue, refused")
    for key, data, queue_name, rejection in pending:
        if queue_name == queries.get_stored_name(queue):
            envelope = queries.deserialize(bytes(data))
            found[envelope.id] = _Row(
                envelope, using, database, outbox_key=key, is_rejected=bool(rejection)
            )
    missing_ids = message_ids - found.keys()
    if missing_ids and conf.get_config(queue).durable:
        kept = KeptRows(queue, using)
        for data, queue_key, is_live in kept.find(missing_ids, "envelope, queue_key, dead IS NULL"):
            if queue_key == kept.queue_key and is_live:
                envelope = queries.deserialize(bytes(data))
                found[envelope.id] = _Row(envelope, using, database)
    return found


def _is_recorded(queue: str, request: Cancellation) -> bool:
    """Return whether the inbox has ended or merged a `once` task, whose message may still wait.

    On a durable queue, a cancellation doesn't count, so that it can be repeated after a failover.
    """
    is_durable = conf.get_config(queue).durable
    for using in get_outbox_databases(queue):
        from groupqueue.outbox.inbox import queries, removals  # noqa: PLC0415 - imports models

        with translate_errors(using):
            if is_durable:
                inbox = removals.Inbox(using, queue, request.group)
                is_recorded = not removals.is_cancellable(inbox, request.id)
            else:
                is_recorded = queries.has_record(using, queue, request.id)
        if is_recorded:
            return True
    return False


def _build_row_request(queue: str, row: _Row) -> Cancellation:
    source = "durable" if conf.get_config(queue).durable else "outbox"
    return _build_envelope_request(queue, row.envelope, source=source, database=row.database)


def _build_envelope_request(
    queue: str, envelope: Envelope, *, source: str, database: str = ""
) -> Cancellation:
    """Build the request for a message that may not have reached Redis yet.

    `source` says who has the message: "outbox" or "durable" for a row in `database`, depending on
    the kind of queue, or "caller" if the message has no row.
    """
    dedup_ms = envelope.options.dedup_ms if envelope.options else None
    return Cancellation(
        envelope.group,
        envelope.id,
        _get_retention_ms(queue, envelope.id, envelope.body),
        source=source,
        database=database,
        body=envelope.body,
        may_be_merged=_coalesces(queue, envelope.id, envelope.body),
        dedup_ms=dedup_ms or 0,
    )


def _build_stored_request(
    queue: Queue, message_id: str, group: str, *, assume_task: bool
) -> Cancellation:
    """Build the request for a message that can only be in Redis."""
    read = partial(calls.tasks.result, message_id=message_id)
    record = queue.run(queue.shards.run_for_message(message_id, read, is_found=bool))
    retention_ms = None
    body = b""
    if record:
        group = record.group
        body = record.body
        retention_ms = _get_retention_ms(queue.name, message_id, body)
    elif assume_task:  # A task that stores no result has no record.
        retention_ms = 0
    elif group:
        retention_ms = _read_retention_ms(queue, message_id, group)
    coalesces = record is not None and _coalesces(queue.name, message_id, body)
    dedup_ms = _get_dedup_window_ms(queue.name)
    return Cancellation(
        group, message_id, retention_ms, body=body, may_be_merged=coalesces, dedup_ms=dedup_ms
    )


def _read_retention_ms(queue: Queue, message_id: str, group: str) -> int | None:
    """Like `_get_retention_ms`, for a message near the front of its group, such as a leased one."""
    codec = conf.get_config(queue.name).codec
    find = partial(find_in_group, codec=codec, group=group, message_id=message_id)
    message = queue.run(queue.shards.run_for_group(group, find)).message
    return conf.get_result_ms(message.topic, message.payload) if message else None


def _coalesces(queue: str, message_id: str, body: bytes) -> bool:
    """Return whether a body is that of a task with the `coalesce` option."""
    payload = decode_body(message_id, 0, body, conf.get_config(queue).codec).payload
    return isinstance(payload, dict) and "coalesce" in payload


def _get_retention_ms(queue: str, message_id: str, body: bytes) -> int | None:
    """Return how long a task's result is kept, or None if the message isn't a task."""
    content = decode_body(message_id, 0, body, conf.get_config(queue).codec)
    return conf.get_result_ms(content.topic, content.payload)


def _get_dedup_window_ms(queue: str) -> int:
    return round(conf.get_config(queue).dedup_window * 1000)


def _delete_copies(queue: str, target: _Target) -> None:
    transactions.discard_unsent(queue, target.request.id)
    if target.row:
        _delete_row(target.row, is_uncommitted=target.is_unsent)


def _delete_row(row: _Row, *, is_uncommitted: bool) -> None:
    """Delete a cancelled message's outbox row, or leave that to a sender or the relay."""
    from groupqueue.outbox import queries  # noqa: PLC0415 - needs the outbox app

    if row.outbox_key is None:  # The durable queue deletes a kept row as part of the action.
        return
    # Senders can't see an uncommitted row, and they skip a rejected row.
    is_read_by_senders = not is_uncommitted and not row.is_rejected
    if is_read_by_senders and connections[row.using].in_atomic_block:
        return  # The caller's transaction would keep the row locked, and block the senders.
    with translate_errors(row.using):
        queries.delete_keys(row.using, [row.outbox_key])
