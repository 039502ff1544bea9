"""Validate, encode and publish messages, either immediately or after the transaction commits."""

from __future__ import annotations

import asyncio
import datetime
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Never, TypeVar, cast

from django.core.exceptions import SynchronousOnlyOperation
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import TransactionManagementError
from django.utils.connection import ConnectionDoesNotExist

from groupqueue import handlers, signals, transport
from groupqueue.common.durations import Duration
from groupqueue.common.sync_calls import call_sync, is_under_async_to_sync
from groupqueue.conf import QueueConfig, get_config, is_aware
from groupqueue.core.calls import Flow, ScriptCall, arun_flow, run_flow
from groupqueue.core.calls.publish import Duplicates
from groupqueue.core.display_names import get_name
from groupqueue.core.identifiers import new_id
from groupqueue.core.message_options import build_envelope_options
from groupqueue.core.message_validation import priority_to_tier, validate_group, validate_topic
from groupqueue.core.messages import DedupBy, Envelope, EnvelopeOptions, Outgoing
from groupqueue.core.shard_layout import colocate_id
from groupqueue.core.shard_router import Batch, Shards
from groupqueue.core.shared_timeouts import SharedWaits, shared_waits
from groupqueue.core.unknown_options import hide_unknown, reject_keywords
from groupqueue.exceptions import (
    GroupQueueError,
    InvalidMessage,
    NotConfirmed,
    PartlyPublished,
    PayloadTooLarge,
    WrongShards,
)
from groupqueue.handlers.call import check_scope
from groupqueue.middleware import aprepare, installed, trace_send, with_headers

if TYPE_CHECKING:  # These import redis-py, which is loaded lazily.
    from groupqueue.transport.async_redis import AsyncRedisTransport
    from groupqueue.transport.redis import RedisTransport

T = TypeVar("T")

MAX_MESSAGES_PER_CALL = 500
MAX_BYTES_PER_CALL = 4 * 1024 * 1024


@hide_unknown
def publish(
    topic: str,
    payload: Any,
    *,
    group: str | None,
    priority: int | None = None,
    headers: Mapping[str, Any] | None = None,
    delay: Duration | None = None,
    eta: datetime.datetime | None = None,
    hold: bool = False,
    dedup_key: str | None = None,
    dedup_window: Duration | None = None,
    dedup_by: DedupBy | None = None,
    expires_in: Duration | None = None,
    width: int | None = None,
    queue: str = "default",
    on_commit: bool = True,
    using: str | None = None,
    **unknown: Never,
) -> str:
    """Publish a message.

    The message is validated and encoded immediately. Inside `atomic()`, it is sent after the
    commit, and discarded if the transaction or savepoint is rolled back. In that case, errors from
    Redis are raised at the end of the atomic block.

    Example::

        publish("orders.paid", {"id": 17}, group="order-17")

    Args:
        topic: Selects the handler. 1 to 200 characters.
        payload: Any value that the queue's codec can encode.
        group: Messages in a group are handled one at a time, in publish order. 1 to 512 bytes, or
            None to put the message in a group of its own.
        priority: 0 to 4, where 4 is the most urgent. Defaults to DEFAULT_PRIORITY. Only applies if
            the group is empty, because a group keeps its tier until it has drained.
        headers: Metadata with string keys, available as `Delivery.headers`.
        delay: How long to wait before the message joins its group. Like every duration, it can be a
            number of seconds, a timedelta or a string such as `"15m"`.
        eta: The time at which the message joins its group. Cannot be combined with `delay`.
        hold: With `delay` or `eta`, add the message to its group now, so that it blocks later
            messages until it is due.
        dedup_key: Only the first message with this key is stored within the dedup window.
            To handle the last of several updates instead, give the handler `coalesce=True`.
        dedup_window: How long the key is remembered. Defaults to DEDUP_WINDOW.
        dedup_by: "content" rejects a repeated key with different content; "key" treats it as a
            duplicate. Defaults to DEDUP_BY.
        expires_in: The duration after which an undelivered message is dropped.
        width: Allow up to this many (1 to 1,000) of the group's messages to run concurrently until
            the group has drained. They start in order, and one that is retried or halted doesn't
            block the others. The most recently published value applies. A width of 1 has no effect
            on a group that isn't concurrent.
        queue: Name of a queue in the GROUPQUEUE setting.
        on_commit: Pass False to send immediately, even inside `atomic()`.
        using: Alias of the database whose commit to wait for. Defaults to the database of the
            running `once` handler, or else "default".

    Returns:
        The message id. If the message is a duplicate and is sent immediately, the id of the
        original message is returned instead.

    Raises:
        InvalidMessage: If an argument is invalid or the payload cannot be encoded.
        PayloadTooLarge: If the encoded message exceeds MAX_PAYLOAD_BYTES.
        UnknownQueue: If the queue is not configured.
        DedupConflict: If `dedup_key` was already used for different content.
        GroupFull: If the group has reached MAX_GROUP_DEPTH.
        NotConfirmed: If the message reached fewer replicas than CONFIRM requires.
        ServerUnavailable: If Redis cannot be reached.
        ServerOutOfMemory: If Redis has reached its memory limit.
    """
    if unknown:
        reject_keywords(publish, unknown)
    message = Outgoing(
        topic,
        payload,
        group=group,
        priority=priority,
        headers=headers,
        delay=delay,
        eta=eta,
        hold=hold,
        dedup_key=dedup_key,
        dedup_window=dedup_window,
        dedup_by=dedup_by,
        expires_in=expires_in,
        width=width,
    )
    envelopes = [_prepare(get_config(queue), message)]
    return _get_ids(envelopes, _dispatch(queue, envelopes, on_commit=on_commit, using=using))[0]


@hide_unknown
async def apublish(
    topic: str,
    payload: Any,
    *,
    group: str | None,
    priority: int | None = None,
    headers: Mapping[str, Any] | None = None,
    delay: Duration | None = None,
    eta: datetime.datetime | None = None,
    hold: bool = False,
    dedup_key: str | None = None,
    dedup_window: Duration | None = None,
    dedup_by: DedupBy | None = None,
    expires_in: Duration | None = None,
    width: int | None = None,
    queue: str = "default",
    on_commit: bool = True,
    using: str | None = None,
    **unknown: Never,
) -> str:
    """Async version of `publish`."""
    if unknown:
        reject_keywords(apublish, unknown)
    message = Outgoing(
        topic,
        payload,
        group=group,
        priority=priority,
        headers=headers,
        delay=delay,
        eta=eta,
        hold=hold,
        dedup_key=dedup_key,
        dedup_window=dedup_window,
        dedup_by=dedup_by,
        expires_in=expires_in,
        width=width,
    )
    envelopes = [await aprepare(_prepare, get_config(queue), message)]
    return _get_ids(
        envelopes, await _adispatch(queue, envelopes, on_commit=on_commit, using=using)
    )[0]


def publish_many(
    messages: Iterable[Outgoing],
    *,
    queue: str = "default",
    on_commit: bool = True,
    using: str | None = None,
) -> list[str]:
    """Publish several messages in order.

    Messages are sent in chunks of up to 500 messages or 4 MiB. Each chunk is atomic per shard.

    Args:
        messages: The messages to publish.
        queue: Name of a queue in the GROUPQUEUE setting.
        on_commit: Pass False to send immediately, even inside `atomic()`.
        using: Alias of the database whose commit to wait for.

    Returns:
        The message ids, in the same order as `messages`.

    Raises:
        InvalidMessage: If any message is invalid. Nothing is stored.
        PartlyPublished: If sending fails after some messages were stored.
        GroupQueueError: Any other error that `publish` raises.
    """
    envelopes = _prepare_all(get_config(queue), messages)
    return _get_ids(envelopes, _dispatch(queue, envelopes, on_commit=on_commit, using=using))


async def apublish_many(
    messages: Iterable[Outgoing],
    *,
    queue: str = "default",
    on_commit: bool = True,
    using: str | None = None,
) -> list[str]:
    """Async version of `publish_many`."""
    envelopes = await aprepare(_prepare_all, get_config(queue), messages)
    return _get_ids(envelopes, await _adispatch(queue, envelopes, on_commit=on_commit, using=using))


def publish_and_count_duplicates(messages: Iterable[Outgoing], *, queue: str) -> int:
    """Like `publish_many`, but return the number of messages skipped as duplicates."""
    envelopes = _prepare_all(get_config(queue), messages)
    stored = _get_ids(envelopes, _dispatch(queue, envelopes, on_commit=True, using=None))
    return sum(
        envelope.id != stored_id for envelope, stored_id in zip(envelopes, stored, strict=True)
    )


def validate_message(message: Outgoing, *, queue: str = "default") -> None:
    """Raise InvalidMessage if `publish_many` would reject the message. Nothing is sent."""
    _prepare(get_config(queue), message)


def run(queue: str, flow: Flow[T]) -> T | None:
    """Run a flow on the queue's transport. Inside `capture_published`, the result is None."""
    return run_flow(flow, get_transport(queue).perform, time.sleep)


def publish_with_callback(
    message: Outgoing,
    callback: Callable[[str, str], object],
    *,
    queue: str,
    on_commit: bool,
    using: str | None,
) -> str:
    """Like `publish`, but run a callback once the message is sent.

    The callback receives two ids: the one generated for this message, and that of the stored
    message. They only differ if this message was skipped as a duplicate.
    """
    envelope = _prepare(get_config(queue), message)
    using, own_id = using or handlers.once_database.get() or None, envelope.id
    stored_id = _dispatch(queue, [envelope], on_commit=on_commit, using=using).get(0, own_id)
    transaction = _get_atomic_connection(using) if on_commit else None
    if transaction is not None and (hook := _get_last_hook(transaction)):
        transaction.on_commit(
            _AfterSendHook(lambda: callback(own_id, hook.stored_ids.get(own_id, own_id))).run
        )
    else:
        callback(own_id, stored_id)
    return stored_id


# Validation and encoding ---------------------------------------------------------------


def _prepare(config: QueueConfig, message: Outgoing) -> Envelope:
    topic, group = validate_topic(message.topic), message.group
    handlers.warn_if_unhandled(topic)
    tier = (
        config.default_priority if message.priority is None else priority_to_tier(message.priority)
    )
    if message.headers is not None:
        _validate_headers(topic, message.headers)
    if group is not None:
        validate_group(group)
    if not (middleware := installed(config)):
        return _encode(config, message, tier)
    message = with_headers(middleware, message, config.name)
    name = get_name(topic, message.payload)
    try:
        return _encode(config, message, tier, name, message.headers)
    except InvalidMessage:
        # The message may already have a span, so its trace must show that it wasn't sent.
        rejected = Envelope("", "", tier, b"", topic=topic, name=name, headers=message.headers)
        with trace_send(config, [rejected]):
            raise


def _encode(
    config: QueueConfig,
    message: Outgoing,
    tier: int,
    name: str = "",
    headers: Mapping[str, Any] | None = None,
) -> Envelope:
    topic, group = message.topic, message.group
    body = config.codec.encode(topic, message.payload, message.headers)
    if len(body) > config.max_payload_bytes:
        raise PayloadTooLarge(
            f"the encoded message for topic {topic!r} is {len(body)} bytes; the limit is"
            f" {config.max_payload_bytes} (GROUPQUEUE[{config.name!r}]['MAX_PAYLOAD_BYTES'])"
        )
    raw_options = message.options
    options = _build_options(config, message, body) if raw_options else None
    message_id = new_id()
    if group is None and message.dedup_key is not None:
        # Messages with the same dedup key must go to the same shard.
        message_id = colocate_id(message_id, message.dedup_key)
    elif group is not None and config.shards.setting > 1:
        # Lets a lookup by id try the right shard first.
        message_id = colocate_id(message_id, group)
    group_name = message_id if group is None else group
    return Envelope(message_id, group_name, tier, body, options, topic, raw_options, name, headers)


def _build_options(config: QueueConfig, message: Outgoing, body: bytes) -> EnvelopeOptions:
    content = body
    if message.dedup_key is not None and message.headers:
        # Headers such as trace ids can change when a message is republished, so they are
        # excluded from conflict detection.
        content = config.codec.encode(message.topic, message.payload, None)
    return build_envelope_options(
        message,
        content,
        default_dedup_window=config.dedup_window,
        default_dedup_by=config.dedup_by,
        aware_only=is_aware(),
    )


def _get_ids(envelopes: Sequence[Envelope], duplicates: Duplicates) -> list[str]:
    return [duplicates.get(index, envelope.id) for index, envelope in enumerate(envelopes)]


def _prepare_all(config: QueueConfig, messages: Iterable[Outgoing]) -> list[Envelope]:
    envelopes = []
    for index, message in enumerate(messages):
        if not isinstance(message, Outgoing):
            raise InvalidMessage(
                f"message {index} of publish_many must be an Outgoing, got {type(message).__name__}"
            )
        try:
            envelopes.append(_prepare(config, message))
        except InvalidMessage as error:
            error_class = PayloadTooLarge if isinstance(error, PayloadTooLarge) else InvalidMessage
            raise error_class(f"message {index} of publish_many: {error}") from error
    return envelopes


def _validate_headers(topic: str, headers: object) -> None:
    # JSON converts other keys to strings, which could make two keys collide.
    if not isinstance(headers, Mapping) or not all(isinstance(name, str) for name in headers):
        raise InvalidMessage(
            f"the headers of the message for topic {topic!r} must be a mapping with str keys"
        )


# Sending -------------------------------------------------------------------------------


def _dispatch(
    queue: str, envelopes: Sequence[Envelope], *, on_commit: bool, using: str | None
) -> Duplicates:
    check_scope()
    # Inside a `once` handler, default to the handler's database.
    using = handlers.once_database.get() or None if using is None else using
    outbox_db = _get_outbox_db(queue, using) if _validate_on_commit(on_commit) else ""
    transaction = (
        _get_atomic_connection(outbox_db or using) if _validate_on_commit(on_commit) else None
    )
    if outbox_db:
        _write_to_outbox(outbox_db, queue, envelopes)
    if transaction is None:
        return _send_now(queue, envelopes, outbox_db)
    _send_after_commit(transaction, queue, envelopes, outbox_db)
    return {}


def _get_outbox_db(queue: str, using: str | None) -> str:
    """Return the alias of the outbox database, or an empty string to publish directly."""
    databases, once_db = get_config(queue).outbox, handlers.once_database.get()
    # Captured messages bypass the outbox.
    if not (databases or once_db) or not hasattr(get_transport(queue), "prefix"):
        return ""
    name = DEFAULT_DB_ALIAS if using is None else using
    if once_db and name == once_db:
        return name
    if not databases or name not in connections:
        return ""
    if name not in databases:
        raise InvalidMessage(
            f"cannot publish using database {name!r}: it is not listed in"
            f" GROUPQUEUE[{queue!r}]['OUTBOX']"
        )
    return name


def _write_to_outbox(outbox_db: str, queue: str, envelopes: Sequence[Envelope]) -> None:
    from groupqueue.outbox import queries  # noqa: PLC0415 - needs the outbox app

    try:
        queries.write(outbox_db, queue, envelopes)
    except SynchronousOnlyOperation as error:
        raise SynchronousOnlyOperation(
            "cannot write to the outbox synchronously from an async context:"
            " use apublish(), apublish_many() or a task's aenqueue()"
        ) from error


def _send_now(queue: str, envelopes: Sequence[Envelope], outbox_db: str) -> Duplicates:
    """Send messages immediately and return the duplicates."""
    with trace_send(get_config(queue), envelopes):
        if not outbox_db:
            return _send(queue, envelopes)
        from groupqueue.outbox.sender import Sender  # noqa: PLC0415 - needs the outbox app

        # Outbox rows use the real transport, even if a capture has started since they were written.
        sender = Sender(queue, outbox_db, transport.connections.get_transport(queue))
        return sender.send_committed(envelopes)


async def _adispatch(
    queue: str, envelopes: Sequence[Envelope], *, on_commit: bool, using: str | None
) -> Duplicates:
    check_scope()
    # Under async_to_sync(), publish from the calling thread: it owns the transaction, if any,
    # and its Redis connection outlives this event loop.
    if is_under_async_to_sync() or get_config(queue).outbox or handlers.once_database.get():
        return await call_sync(_dispatch, queue, envelopes, on_commit=on_commit, using=using)
    transaction = _get_atomic_connection(using) if _validate_on_commit(on_commit) else None
    if transaction is None:
        return await _asend(queue, envelopes)
    _send_after_commit(transaction, queue, envelopes, "")
    return {}


def get_transport(queue: str) -> RedisTransport:
    """Return the transport to publish with. `capture_published` patches this function."""
    return transport.connections.get_transport(queue)


def get_async_transport(queue: str) -> AsyncRedisTransport:
    """Like `get_transport`, but return the async transport."""
    return transport.connections.get_async_transport(queue)


def _send(queue: str, envelopes: Sequence[Envelope]) -> Duplicates:
    queue_transport, config = get_transport(queue), get_config(queue)
    if len(envelopes) == 1 and config.shards.layout.is_single and not config.confirm:
        try:  # Fast path for the common case. A flow is about 10% slower.
            duplicates = queue_transport.publish_envelopes(envelopes)
        except WrongShards:
            pass
        else:
            handlers.send_published_signals(queue, envelopes, duplicates)
            return duplicates
    operation = _SendOperation(queue, envelopes)

    def perform_step(step: Batch | ScriptCall[Any]) -> Any:
        if isinstance(step, ScriptCall):
            return queue_transport.perform(step)
        try:
            duplicates = queue_transport.publish_envelopes(
                step.envelopes, prefix=step.prefix, route=step.route
            )
        except NotConfirmed as error:
            duplicates = operation.defer_unconfirmed(step.envelopes, error)
        operation.stored.append((step.envelopes, duplicates))
        return handlers.send_published_signals(queue, step.envelopes, duplicates)

    flow = operation.flow(is_captured=not hasattr(queue_transport, "prefix"))
    with shared_waits():
        return run_flow(flow, perform_step, time.sleep)


async def _asend(queue: str, envelopes: Sequence[Envelope]) -> Duplicates:
    operation, queue_transport = _SendOperation(queue, envelopes), get_async_transport(queue)

    async def perform_step(step: Batch | ScriptCall[Any]) -> Any:
        if isinstance(step, ScriptCall):
            return await queue_transport.perform(step)
        try:
            duplicates = await queue_transport.publish_envelopes(
                step.envelopes, prefix=step.prefix, route=step.route
            )
        except NotConfirmed as error:
            duplicates = operation.defer_unconfirmed(step.envelopes, error)
        operation.stored.append((step.envelopes, duplicates))
        for sender, arguments in handlers.published_signal_arguments(
            queue, step.envelopes, duplicates
        ):
            await signals.asend(signals.message_published, sender, **arguments)
        return None

    flow = operation.flow(is_captured=not hasattr(queue_transport, "prefix"))
    with trace_send(get_config(queue), envelopes), shared_waits():
        return await arun_flow(flow, perform_step, asyncio.sleep)


class _SendOperation:
    """Tracks the progress of sending messages to their shards."""

    def __init__(self, queue: str, envelopes: Sequence[Envelope]) -> None:
        self._queue = queue
        self._envelopes = envelopes
        self.stored: list[tuple[Sequence[Envelope], Duplicates]] = []
        """The messages stored by each call, with the duplicates among them."""
        self._unconfirmed: NotConfirmed | None = None

    def defer_unconfirmed(self, batch: Sequence[Envelope], error: NotConfirmed) -> Duplicates:
        """Save a NotConfirmed error so that it can be raised once all messages are stored.

        Return a dict that maps the index of each duplicate in the batch to the original's id.
        """
        self._unconfirmed = error
        return {
            index: stored_id
            for index, stored_id in enumerate(error.ids)
            if stored_id != batch[index].id
        }

    def flow(self, *, is_captured: bool) -> Flow[Duplicates]:
        """Store all messages.

        Inside `capture_published`, the messages aren't split by shard, so they stay in order.
        """
        shards = Shards(self._queue) if is_captured else get_config(self._queue).shards
        try:
            for chunk in _chunks(self._envelopes):
                yield from shards.spread(chunk)
        except GroupQueueError as error:
            if self.stored:
                partial_error = PartlyPublished.of(
                    self._get_stored_ids(), len(self._envelopes), error
                )
                if self._unconfirmed is not None:
                    partial_error.add_note(f"Earlier error: {self._unconfirmed}")
                raise partial_error from error
            raise
        if self._unconfirmed is not None:
            raise NotConfirmed(self._unconfirmed.reason, list(self._get_stored_ids().values()))
        return self.stored[0][1] if len(self.stored) == 1 else self._get_stored_ids()

    def _get_stored_ids(self) -> dict[int, str]:
        """Return the ids of the stored messages, keyed by their index in the call."""
        ids = {
            envelope.id: duplicates.get(index, envelope.id)
            for batch, duplicates in self.stored
            for index, envelope in enumerate(batch)
        }
        indexed = enumerate(self._envelopes)
        return {index: ids[envelope.id] for index, envelope in indexed if envelope.id in ids}


def _chunks(envelopes: Sequence[Envelope]) -> Iterator[Sequence[Envelope]]:
    """Split messages into chunks that each fit in one call. An oversized message is sent alone."""
    start = size = 0
    for index, envelope in enumerate(envelopes):
        length = len(envelope.body)
        full = index - start == MAX_MESSAGES_PER_CALL or size + length > MAX_BYTES_PER_CALL
        if full and index > start:
            yield envelopes[start:index]
            start, size = index, 0
        size += length
    if start < len(envelopes):
        yield envelopes[start:]


# Waiting for the commit ------------------------------------------------------------------


class _CommitHook:
    """Sends the messages of one `publish` after the commit.

    Consecutive hooks in the same savepoint form a chain. Django calls either all of them or, after
    a rollback, none. The first hook therefore sends the whole chain's messages in one batch. An
    outbox hook can join from any savepoint, because a rollback also removes its rows.

    Each publish still needs its own hook: TestCase.captureOnCommitCallbacks() only sees hooks
    added inside its block, and the chain may have started earlier.
    """

    __slots__ = (
        "__weakref__",
        "_chain",
        "_commit",
        "_envelopes",
        "_index",
        "_outbox_db",
        "_queue",
        "confirmations",
        "savepoints",
        "stored_ids",
    )

    def __init__(
        self,
        queue: str,
        envelopes: Sequence[Envelope],
        outbox_db: str,
        predecessor: _CommitHook | None,
        *,
        commit: object,
        confirmations: _Confirmations,
        savepoints: set[str],
    ) -> None:
        is_same = predecessor is None or predecessor.savepoints == savepoints
        self.savepoints: set[str] | None = savepoints if is_same else None
        """The savepoints of this hook and its predecessors, or None if they differ."""
        self.confirmations = confirmations
        self._commit = commit  # The commit time is tracked while this reference exists.
        self._queue = queue
        self._outbox_db = outbox_db
        self._envelopes = envelopes
        # The references are weak, so that a hook leaves the chain when a rollback discards it.
        self._chain: list[weakref.ref[_CommitHook]] = predecessor._chain if predecessor else []
        self.stored_ids: dict[str, str] = {} if predecessor is None else predecessor.stored_ids
        """Maps the id of each duplicate message in the chain to the id of the original."""
        self._index = len(self._chain)
        self._chain.append(weakref.ref(self))

    def send(self) -> None:
        """Send the unsent messages of this hook and the rest of its chain."""
        hooks = [hook for reference in self._chain[self._index :] if (hook := reference())]
        self.confirmations.has_committed = True
        del self._chain[self._index :]
        by_queue: dict[tuple[str, str], list[Envelope]] = {}
        for hook in hooks:
            by_queue.setdefault((hook._queue, hook._outbox_db), []).extend(hook._envelopes)
        errors = []
        # The hooks won't run again, so an error on one queue must not skip the other queues.
        for (queue, outbox_db), envelopes in by_queue.items():
            try:
                with shared_waits(self.confirmations.waits):
                    duplicates = _send_now(queue, envelopes, outbox_db)
                for index, stored_id in duplicates.items():
                    self.stored_ids[envelopes[index].id] = stored_id
            except GroupQueueError as error:
                if isinstance(error, NotConfirmed) and self.confirmations.pending_checks:
                    self.confirmations.errors.append(error)
                else:
                    errors.append(error)
        if errors:
            for other in (*errors[1:], *self.confirmations.errors):
                errors[0].add_note(f"Additional error: {other}")
            raise errors[0]


class _Confirmations:
    """The replication state for CONFIRM, shared by all commit hooks of a transaction.

    NotConfirmed tells the caller that all messages were stored, so it is only raised after the last
    one has been sent. Raising it earlier would make Django skip the remaining hooks.
    """

    def __init__(self) -> None:
        self.waits = SharedWaits()
        self.errors: list[NotConfirmed] = []
        self.pending_checks = 0
        self.has_committed = False

    def add_check(self, transaction: BaseDatabaseWrapper) -> None:
        """Add a commit hook that checks whether replication was confirmed.

        The hook runs even if the current savepoint is rolled back. If there are several such hooks,
        only the last one raises NotConfirmed.
        """
        self.pending_checks += 1
        hooks = cast(list[Any], transaction.run_on_commit)
        hooks.append((set(), _AfterSendHook(self._check).run, False))

    def _check(self) -> None:
        self.pending_checks -= 1
        if self.errors and not self.pending_checks:
            ids = [message_id for error in self.errors for message_id in error.ids]
            raise NotConfirmed(self.errors[0].reason, ids)


class _AfterSendHook:
    """A commit hook that runs a callback once.

    Unlike other hooks, it doesn't prevent the `_CommitHook`s around it from being chained.
    """

    __slots__ = ("_callback",)

    def __init__(self, callback: Callable[[], object]) -> None:
        self._callback: Callable[[], object] | None = callback

    def run(self) -> None:
        callback, self._callback = self._callback, None
        if callback is not None:
            callback()


def _validate_on_commit(on_commit: object) -> bool:
    if isinstance(on_commit, str):  # A "false" read from a config file would be truthy.
        raise InvalidMessage(f"on_commit must be True or False, got {on_commit!r}")
    return bool(on_commit)


def _get_atomic_connection(using: str | None) -> BaseDatabaseWrapper | None:
    """Return the database connection if it is in an atomic block, otherwise None.

    Like on_commit(), raise TransactionManagementError under manual transaction management.
    """
    try:
        connection = connections[DEFAULT_DB_ALIAS if using is None else using]
    except (ConnectionDoesNotExist, TypeError):
        aliases = " or ".join(map(repr, connections))
        raise InvalidMessage(f"using must be a database alias ({aliases}), got {using!r}") from None
    if connection.in_atomic_block:
        return connection
    # get_autocommit() would open a connection, which the caller may not need.
    if connection.connection is None:
        is_autocommit = connection.settings_dict["AUTOCOMMIT"]
    else:
        is_autocommit = connection.autocommit
    if not is_autocommit:
        raise TransactionManagementError(
            "cannot defer publishing until the commit when autocommit is off: publish inside"
            " atomic(), or pass on_commit=False"
        )
    return None


def _get_last_hook(transaction: BaseDatabaseWrapper) -> _CommitHook | None:
    owners = (getattr(entry[1], "__self__", None) for entry in reversed(transaction.run_on_commit))
    return next((owner for owner in owners if isinstance(owner, _CommitHook)), None)


def _send_after_commit(
    transaction: BaseDatabaseWrapper, queue: str, envelopes: Sequence[Envelope], outbox_db: str
) -> None:
    if not envelopes:
        return
    get_transport(queue)  # Fail before the commit if CONNECTION is invalid.
    predecessor = None
    # None marks an atomic block without a savepoint, which rolls back with the outer block.
    savepoints = set(transaction.savepoint_ids) - {None}
    for _, hook, *_ in reversed(transaction.run_on_commit):
        owner = getattr(hook, "__self__", None)
        if isinstance(owner, _AfterSendHook):
            continue
        if isinstance(owner, _CommitHook) and (outbox_db or owner.savepoints == savepoints):
            predecessor = owner
        break
    commit = None
    if outbox_db and any(envelope.options for envelope in envelopes):
        from groupqueue.outbox import commit_times_for_delays  # noqa: PLC0415 - needs the outbox app

        commit = commit_times_for_delays.track(transaction, envelopes)
    previous = predecessor or _get_last_hook(transaction)
    # A TestCase keeps the hooks that it has run.
    if previous and not previous.confirmations.has_committed:
        confirmations = previous.confirmations
    else:
        confirmations = _Confirmations()
    sender = _CommitHook(
        queue,
        envelopes,
        outbox_db,
        predecessor,
        commit=commit,
        confirmations=confirmations,
        savepoints=savepoints,
    )
    transaction.on_commit(sender.send)
    may_be_unconfirmed = confirmations.pending_checks or (
        not outbox_db and get_config(queue).confirm
    )
    # A TestCase runs only the hooks that it captures, so the last check might never run.
    if may_be_unconfirmed and not getattr(transaction.atomic_blocks[0], "_from_testcase", False):
        confirmations.add_check(transaction)


handlers.set_publish_functions(publish, apublish)
