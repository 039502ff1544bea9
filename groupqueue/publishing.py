"""How are messages published? Checked and encoded at once, sent at once or after the commit."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, cast

from asgiref.sync import AsyncToSync, sync_to_async
from django.core.exceptions import SynchronousOnlyOperation
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import TransactionManagementError
from django.utils.connection import ConnectionDoesNotExist

from groupqueue import handlers, signals, transport
from groupqueue.conf import QueueConfig, get_config, is_aware
from groupqueue.core.calls import Duplicates, Flow, ScriptCall, arun_flow, run_flow
from groupqueue.core.identifiers import new_id
from groupqueue.core.message_options import build_envelope_options
from groupqueue.core.message_validation import priority_to_tier, validate_group, validate_topic
from groupqueue.core.messages import Envelope, EnvelopeOptions, Outgoing, Publication
from groupqueue.core.replication_timeout import shared_replica_wait
from groupqueue.core.router import Batch, Shards
from groupqueue.core.signatures import copy_signature
from groupqueue.core.topology import colocate_id
from groupqueue.exceptions import (
    GroupQueueError,
    InvalidMessage,
    NotConfirmed,
    PartlyPublished,
    PayloadTooLarge,
    WrongShards,
)
from groupqueue.middleware import aprepare, installed, with_headers

if TYPE_CHECKING:  # They load the driver, see groupqueue.transport.
    from groupqueue.transport.async_redis import AsyncRedisTransport
    from groupqueue.transport.redis import RedisTransport

T = TypeVar("T")

MAX_MESSAGES_PER_CALL = 500
MAX_BYTES_PER_CALL = 4 * 1024 * 1024


@copy_signature(Publication)
def publish(topic: str, payload: Any, **options: Any) -> str:
    """Publish one message and return its id.

    Messages of one group are handled in the order of their publishing, one at a time;
    `group=None` gives the message a group of its own. `priority`, 0 to 4, counts when
    the group is empty: a group keeps its tier until it has drained.

    With `delay` (seconds or a timedelta) or `eta` the message joins its group when it is due. With
    `hold` it joins the group now, and the group waits for it until it is due.

    Of messages with the same `dedup_key` within `dedup_window` (else DEDUP_WINDOW) only the first
    is stored, and its id is returned. If their content differs, DedupConflict is raised, unless
    `dedup_by="key"` (else DEDUP_BY) lets the key alone decide. A message that has not been
    delivered after `expires_in` is dropped.

    `width=n`, 2 to 1,000, makes the group a wide one until it has drained: up to n of its
    messages are in flight at once, started in order. One that is retried or halted does not
    delay the others. The latest publish with a width decides; 1 makes no group wide.

    The payload is encoded before this returns. Inside `atomic()` of the database
    `using` the message is sent after the commit, and never when the block or its
    savepoint is rolled back; `on_commit=False` sends it at once.

    Raises InvalidMessage, PayloadTooLarge or UnknownQueue before anything is stored,
    and ServerUnavailable or another server's error when sending fails: here, or from
    the end of the atomic block.
    """
    message = Publication(topic, payload, **options)
    queue, on_commit, using = message.queue, message.on_commit, message.using
    envelopes = [_prepared(get_config(queue), message)]
    return _ids(envelopes, _dispatch(queue, envelopes, on_commit=on_commit, using=using))[0]


@copy_signature(Publication)
async def apublish(topic: str, payload: Any, **options: Any) -> str:
    """Publish one message and return its id; the async twin of `publish`."""
    message = Publication(topic, payload, **options)
    queue, on_commit, using = message.queue, message.on_commit, message.using
    envelopes = [await aprepare(_prepared, get_config(queue), message)]
    return _ids(envelopes, await _adispatch(queue, envelopes, on_commit=on_commit, using=using))[0]


def publish_many(
    messages: Iterable[Outgoing],
    *,
    queue: str = "default",
    on_commit: bool = True,
    using: str | None = None,
) -> list[str]:
    """Publish messages in order and return their ids; see `publish`.

    When one of them is invalid, none is stored. They are sent by up to 500 messages or
    4 MiB at a time, each time all or none of a shard. Raises PartlyPublished when it is not the
    first of these that fails.
    """
    envelopes = _all_prepared(get_config(queue), messages)
    return _ids(envelopes, _dispatch(queue, envelopes, on_commit=on_commit, using=using))


async def apublish_many(
    messages: Iterable[Outgoing],
    *,
    queue: str = "default",
    on_commit: bool = True,
    using: str | None = None,
) -> list[str]:
    """Publish messages in order and return their ids; the async twin of `publish_many`."""
    envelopes = await aprepare(_all_prepared, get_config(queue), messages)
    return _ids(envelopes, await _adispatch(queue, envelopes, on_commit=on_commit, using=using))


def publish_and_count_duplicates(messages: Iterable[Outgoing], *, queue: str) -> int:
    """Publish as `publish_many` does; return how many messages were left out as duplicates."""
    envelopes = _all_prepared(get_config(queue), messages)
    stored = _ids(envelopes, _dispatch(queue, envelopes, on_commit=True, using=None))
    return sum(own.id != first for own, first in zip(envelopes, stored, strict=True))


def validate_message(message: Outgoing, *, queue: str = "default") -> None:
    """Raise InvalidMessage for a message that `publish_many` would refuse, and send nothing."""
    _prepared(get_config(queue), message)


def run(queue: str, flow: Flow[T]) -> T | None:
    """Perform calls about published messages; None where `capture_published` has them."""
    return run_flow(flow, get_transport(queue).perform, time.sleep)


def after_sending(tell: Callable[[], object]) -> None:
    """Call a function once what was published has been sent: after the commit inside `atomic()`."""
    transaction = _transaction(handlers.once_database.get() or None)
    if transaction is None:
        tell()
    else:
        transaction.on_commit(_AfterSending(tell).tell)


# Checking and encoding -----------------------------------------------------------------


def _prepared(config: QueueConfig, message: Outgoing) -> Envelope:
    topic, group = validate_topic(message.topic), message.group
    handlers.warn_if_unhandled(topic)
    tier = (
        config.default_priority if message.priority is None else priority_to_tier(message.priority)
    )
    if message.headers is not None:
        _check_headers(topic, message.headers)
    if group is not None:
        validate_group(group)
    if middleware := installed(config):
        message = with_headers(middleware, message, config.name)
    body = config.codec.encode(topic, message.payload, message.headers)
    if len(body) > config.max_payload_bytes:
        raise PayloadTooLarge(
            f"the message for topic {topic!r} has {len(body)} bytes when encoded; the limit is"
            f" {config.max_payload_bytes}, GROUPQUEUE[{config.name!r}]['MAX_PAYLOAD_BYTES']"
        )
    given = message.options
    options = _options(config, message, body) if given else None
    identifier = new_id()
    if group is None and message.dedup_key is not None:
        identifier = colocate_id(
            identifier, message.dedup_key
        )  # It has to meet the key's first use.
    elif group is not None and config.shards.setting > 1:
        identifier = colocate_id(identifier, group)  # So the id alone finds it at the first try.
    in_group = identifier if group is None else group
    return Envelope(identifier, in_group, tier, body, options, topic, given)


def _options(config: QueueConfig, message: Outgoing, body: bytes) -> EnvelopeOptions:
    content = body
    if message.dedup_key is not None and message.headers:
        # Headers may differ when a message is published again, such as trace ids. Only another
        # topic or payload is a conflict.
        content = config.codec.encode(message.topic, message.payload, None)
    return build_envelope_options(
        message,
        content,
        default_dedup_window=config.dedup_window,
        default_dedup_by=config.dedup_by,
        aware_only=is_aware(),
    )


def _ids(envelopes: Sequence[Envelope], duplicates: Duplicates) -> list[str]:
    return [duplicates.get(number, envelope.id) for number, envelope in enumerate(envelopes)]


def _all_prepared(config: QueueConfig, messages: Iterable[Outgoing]) -> list[Envelope]:
    envelopes = []
    for index, message in enumerate(messages):
        if not isinstance(message, Outgoing):
            raise InvalidMessage(
                f"message {index} of publish_many must be an Outgoing, not {type(message).__name__}"
            )
        try:
            envelopes.append(_prepared(config, message))
        except InvalidMessage as error:
            kind = PayloadTooLarge if isinstance(error, PayloadTooLarge) else InvalidMessage
            raise kind(f"message {index} of publish_many: {error}") from error
    return envelopes


def _check_headers(topic: str, headers: object) -> None:
    # JSON would turn other keys into text, and might make the same text of two keys.
    if not isinstance(headers, Mapping) or not all(isinstance(name, str) for name in headers):
        raise InvalidMessage(
            f"the headers of the message for topic {topic!r} must be a mapping with str keys"
        )


# Sending -------------------------------------------------------------------------------


def _dispatch(
    queue: str, envelopes: Sequence[Envelope], *, on_commit: bool, using: str | None
) -> Duplicates:
    # In a handler with `once` the transaction is that of its own database.
    using = handlers.once_database.get() or None if using is None else using
    keeper = _keeper(queue, using) if _waits(on_commit) else ""
    transaction = _transaction(keeper or using) if _waits(on_commit) else None
    if keeper:
        _write(keeper, queue, envelopes)
    if transaction is None:
        return _ship(queue, envelopes, keeper)
    _send_after_commit(transaction, queue, envelopes, keeper)
    return {}


def _keeper(queue: str, using: str | None) -> str:
    """Return the database that keeps messages until the queue has them; empty for none."""
    databases, handling_in = get_config(queue).outbox, handlers.once_database.get()
    # Captured messages are not sent, and so not kept.
    if not (databases or handling_in) or not hasattr(get_transport(queue), "prefix"):
        return ""
    name = DEFAULT_DB_ALIAS if using is None else using
    if handling_in and name == handling_in:
        return name
    if not databases or name not in connections:
        return ""
    if name not in databases:
        raise InvalidMessage(
            f"GROUPQUEUE[{queue!r}]['OUTBOX'] does not name the database {name!r}, in whose"
            " transaction the message is published"
        )
    return name


def _write(keeper: str, queue: str, envelopes: Sequence[Envelope]) -> None:
    from groupqueue.outbox import queries  # noqa: PLC0415 - its model is there only with its app

    try:
        queries.write(keeper, queue, envelopes)
    except SynchronousOnlyOperation as error:
        raise SynchronousOnlyOperation(
            "the outbox writes to the database, which async code has to await:"
            " use apublish(), apublish_many() or a task's aenqueue()"
        ) from error


def _ship(queue: str, envelopes: Sequence[Envelope], keeper: str) -> Duplicates:
    """Send messages that no transaction keeps back any more."""
    if not keeper:
        return _send(queue, envelopes)
    from groupqueue.outbox.sender import Sender  # noqa: PLC0415 - as above

    # What was kept is sent, even if messages are captured by now.
    return Sender(queue, keeper, transport.connections.get_transport(queue)).send_own(envelopes)


async def _adispatch(
    queue: str, envelopes: Sequence[Envelope], *, on_commit: bool, using: str | None
) -> Duplicates:
    # Sync code that runs this coroutine by async_to_sync waits in its thread. There is
    # the transaction, if any, and a connection that outlives this event loop.
    if getattr(AsyncToSync.executors, "current", None) is not None:
        return await sync_to_async(_dispatch)(queue, envelopes, on_commit=on_commit, using=using)
    if get_config(queue).outbox or handlers.once_database.get():
        return await sync_to_async(_dispatch)(queue, envelopes, on_commit=on_commit, using=using)
    transaction = _transaction(using) if _waits(on_commit) else None
    if transaction is None:
        return await _asend(queue, envelopes)
    _send_after_commit(transaction, queue, envelopes, "")
    return {}


def get_transport(queue: str) -> RedisTransport:
    """Return where a queue's messages go; tests put something else in its place."""
    return transport.connections.get_transport(queue)


def get_async_transport(queue: str) -> AsyncRedisTransport:
    """See `get_transport`."""
    return transport.connections.get_async_transport(queue)


def _send(queue: str, envelopes: Sequence[Envelope]) -> Duplicates:
    via, config = get_transport(queue), get_config(queue)
    if len(envelopes) == 1 and config.shards.layout.is_single and not config.confirm:
        try:  # Most calls are such, and a flow would make them a tenth slower.
            left_out = via.publish_envelopes(envelopes)
        except WrongShards:
            pass
        else:
            handlers.send_published_signals(queue, envelopes, left_out)
            return left_out
    sending = _Sending(queue, envelopes)

    def perform_step(step: Batch | ScriptCall[Any]) -> Any:
        if isinstance(step, ScriptCall):
            return via.perform(step)
        try:
            left_out = via.publish_envelopes(step.envelopes, prefix=step.prefix, route=step.route)
        except NotConfirmed as error:
            left_out = sending.note_unconfirmed(step.envelopes, error)
        sending.stored.append((step.envelopes, left_out))
        return handlers.send_published_signals(queue, step.envelopes, left_out)

    flow = sending.flow(is_captured=not hasattr(via, "prefix"))
    with shared_replica_wait():
        return run_flow(flow, perform_step, time.sleep)


async def _asend(queue: str, envelopes: Sequence[Envelope]) -> Duplicates:
    sending, via = _Sending(queue, envelopes), get_async_transport(queue)

    async def perform_step(step: Batch | ScriptCall[Any]) -> Any:
        if isinstance(step, ScriptCall):
            return await via.perform(step)
        try:
            left_out = await via.publish_envelopes(
                step.envelopes, prefix=step.prefix, route=step.route
            )
        except NotConfirmed as error:
            left_out = sending.note_unconfirmed(step.envelopes, error)
        sending.stored.append((step.envelopes, left_out))
        for sender, arguments in handlers.published_signal_arguments(
            queue, step.envelopes, left_out
        ):
            await signals.asend(signals.message_published, sender, **arguments)
        return None

    flow = sending.flow(is_captured=not hasattr(via, "prefix"))
    with shared_replica_wait():
        return await arun_flow(flow, perform_step, asyncio.sleep)


class _Sending:
    """Messages on their way to their shards."""

    def __init__(self, queue: str, envelopes: Sequence[Envelope]) -> None:
        self._queue = queue
        self._envelopes = envelopes
        self.stored: list[tuple[Sequence[Envelope], Duplicates]] = []
        """What each call has stored, and which of its messages were duplicates."""
        self._unconfirmed: NotConfirmed | None = None

    def note_unconfirmed(self, batch: Sequence[Envelope], error: NotConfirmed) -> Duplicates:
        """Keep the error until the other messages are stored too; return the duplicates."""
        self._unconfirmed = error
        return {
            number: first for number, first in enumerate(error.ids) if first != batch[number].id
        }

    def flow(self, *, is_captured: bool) -> Flow[Duplicates]:
        """Have all of them stored; those that a test captures keep their order over all groups."""
        shards = Shards(self._queue) if is_captured else get_config(self._queue).shards
        try:
            for chunk in _chunks(self._envelopes):
                yield from shards.spread(chunk)
        except GroupQueueError as error:
            if self.stored:
                partly = PartlyPublished.of(self._ids(), len(self._envelopes), error)
                if self._unconfirmed is not None:
                    partly.add_note(f"before that: {self._unconfirmed}")
                raise partly from error
            raise
        if self._unconfirmed is not None:
            raise NotConfirmed(self._unconfirmed.reason, list(self._ids().values()))
        return self.stored[0][1] if len(self.stored) == 1 else self._ids()

    def _ids(self) -> dict[int, str]:
        """Return the ids under which messages are stored, by their numbers."""
        ids = {
            envelope.id: left_out.get(number, envelope.id)
            for batch, left_out in self.stored
            for number, envelope in enumerate(batch)
        }
        numbered = enumerate(self._envelopes)
        return {number: ids[envelope.id] for number, envelope in numbered if envelope.id in ids}


def _chunks(envelopes: Sequence[Envelope]) -> Iterator[Sequence[Envelope]]:
    """Cut messages into pieces that one call takes; a very large message is sent alone."""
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

    Hooks that follow one another in the same savepoint form a run. Django calls all hooks of a run
    or, after a rollback, none of them. So the first one sends the messages of the whole run
    together, and the others have nothing left to send.

    A single hook for the whole run would not do: TestCase.captureOnCommitCallbacks() sees only
    hooks that were added inside its block, and the run may have begun before.
    """

    __slots__ = ("_commit", "_envelopes", "_keeper", "_number", "_queue", "_run", "confirmations")

    def __init__(
        self,
        queue: str,
        envelopes: Sequence[Envelope],
        keeper: str,
        former: _CommitHook | None,
        *,
        commit: object,
        confirmations: _Confirmations,
    ) -> None:
        self.confirmations = confirmations
        self._commit = commit  # The commit time is tracked while this reference exists.
        self._queue = queue
        self._keeper = keeper
        self._envelopes = envelopes
        self._run: list[_CommitHook] = [] if former is None else former._run
        self._number = len(self._run)
        self._run.append(self)

    def send(self) -> None:
        """Send the messages of this hook and of the later ones in its run, if not sent yet."""
        hooks = self._run[self._number :]
        del self._run[self._number :]
        by_queue: dict[tuple[str, str], list[Envelope]] = {}
        for hook in hooks:
            by_queue.setdefault((hook._queue, hook._keeper), []).extend(hook._envelopes)
        errors = []
        # There is only one commit. An error of one queue must not lose the messages of another.
        for (queue, keeper), envelopes in by_queue.items():
            try:
                with shared_replica_wait(self.confirmations.lagging_nodes):
                    _ship(queue, envelopes, keeper)
            except GroupQueueError as error:
                if isinstance(error, NotConfirmed) and self.confirmations.pending_checks:
                    self.confirmations.errors.append(error)
                else:
                    errors.append(error)
        if errors:
            for other in (*errors[1:], *self.confirmations.errors):
                errors[0].add_note(f"also: {other}")
            raise errors[0]


class _Confirmations:
    """The CONFIRM state that all hooks of a transaction share.

    NotConfirmed says that the messages are stored, so it is raised only after the last of them:
    Django skips the hooks that follow an error.
    """

    def __init__(self) -> None:
        self.lagging_nodes: set[Hashable] = set()
        self.errors: list[NotConfirmed] = []
        self.pending_checks = 0

    def add_check(self, transaction: BaseDatabaseWrapper) -> None:
        """Add a hook that no savepoint rollback removes. The last one raises the error."""
        self.pending_checks += 1
        hooks = cast(list[Any], transaction.run_on_commit)
        hooks.append((set(), _AfterSending(self._check).tell, False))

    def _check(self) -> None:
        self.pending_checks -= 1
        if self.errors and not self.pending_checks:
            ids = [message_id for error in self.errors for message_id in error.ids]
            raise NotConfirmed(self.errors[0].reason, ids)


class _AfterSending:
    """Does something once, after messages were sent; the run of their hooks goes on behind it."""

    __slots__ = ("_tell",)

    def __init__(self, tell: Callable[[], object]) -> None:
        self._tell: Callable[[], object] | None = tell

    def tell(self) -> None:
        tell, self._tell = self._tell, None
        if tell is not None:
            tell()


def _waits(on_commit: object) -> bool:
    if isinstance(on_commit, str):  # "false", from a file of settings, would wait
        raise InvalidMessage(f"on_commit must be True or False, not {on_commit!r}")
    return bool(on_commit)


def _transaction(using: str | None) -> BaseDatabaseWrapper | None:
    """Return the connection with an atomic block open, or None when there is no such block.

    Raises TransactionManagementError in manual transaction management, as on_commit does.
    """
    try:
        connection = connections[DEFAULT_DB_ALIAS if using is None else using]
    except (ConnectionDoesNotExist, TypeError):
        known = " or ".join(map(repr, connections))
        raise InvalidMessage(
            f"using must be a database of DATABASES, {known}, not {using!r}"
        ) from None
    if connection.in_atomic_block:
        return connection
    # get_autocommit() would open a connection, which the caller may not need.
    if connection.connection is None:
        is_autocommit = connection.settings_dict["AUTOCOMMIT"]
    else:
        is_autocommit = connection.autocommit
    if not is_autocommit:
        raise TransactionManagementError(
            "with autocommit off a message cannot wait for the commit:"
            " publish inside atomic(), or with on_commit=False"
        )
    return None


def _send_after_commit(
    transaction: BaseDatabaseWrapper, queue: str, envelopes: Sequence[Envelope], keeper: str
) -> None:
    if not envelopes:
        return
    get_transport(queue)  # So that a wrong CONNECTION raises its error before the commit.
    former = None
    for savepoints, hook, *_ in reversed(transaction.run_on_commit):
        owner = getattr(hook, "__self__", None)
        if isinstance(owner, _AfterSending):
            continue
        # None stands for an atomic block without a savepoint, which is rolled back with the outer
        # block.
        if set(savepoints) - {None} == set(transaction.savepoint_ids) - {None}:
            former = owner if isinstance(owner, _CommitHook) else None
        break
    commit = None
    if keeper and any(envelope.options for envelope in envelopes):
        from groupqueue.outbox import commit_times  # noqa: PLC0415 - needs the outbox app

        commit = commit_times.track(transaction, envelopes)
    owners = (getattr(entry[1], "__self__", None) for entry in reversed(transaction.run_on_commit))
    previous = former or next((owner for owner in owners if isinstance(owner, _CommitHook)), None)
    confirmations = previous.confirmations if previous else _Confirmations()
    sender = _CommitHook(
        queue, envelopes, keeper, former, commit=commit, confirmations=confirmations
    )
    transaction.on_commit(sender.send)
    may_be_unconfirmed = confirmations.pending_checks or (not keeper and get_config(queue).confirm)
    # A TestCase runs only the hooks that it captures, so the last check might never run.
    if may_be_unconfirmed and not getattr(transaction.atomic_blocks[0], "_from_testcase", False):
        confirmations.add_check(transaction)


handlers.set_publishing(publish, apublish)
