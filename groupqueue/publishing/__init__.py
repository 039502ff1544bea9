"""The functions and methods that publish messages."""

from __future__ import annotations

import datetime
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Never

from groupqueue.common.durations import Duration
from groupqueue.conf import get_config
from groupqueue.core.calls.publish import Duplicates
from groupqueue.core.messages import DedupBy, Envelope, Outgoing
from groupqueue.core.unknown_options import hide_unknown, reject_keywords
from groupqueue.publishing.encoding import build_envelope, prepare, prepare_all
from groupqueue.publishing.middleware import aprepare
from groupqueue.publishing.transactions import adispatch, dispatch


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
    envelope = prepare(get_config(queue), message)
    duplicates = dispatch(queue, [envelope], on_commit=on_commit, using=using)
    return str(duplicates.get(0, envelope.id))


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
    envelope = await aprepare(prepare, get_config(queue), message)
    duplicates = await adispatch(queue, [envelope], on_commit=on_commit, using=using)
    return str(duplicates.get(0, envelope.id))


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
    envelopes = prepare_all(get_config(queue), messages)
    duplicates = dispatch(queue, envelopes, on_commit=on_commit, using=using)
    return _get_ids(envelopes, duplicates)


async def apublish_many(
    messages: Iterable[Outgoing],
    *,
    queue: str = "default",
    on_commit: bool = True,
    using: str | None = None,
) -> list[str]:
    """Async version of `publish_many`."""
    envelopes = await aprepare(prepare_all, get_config(queue), messages)
    duplicates = await adispatch(queue, envelopes, on_commit=on_commit, using=using)
    return _get_ids(envelopes, duplicates)


def publish_and_count_duplicates(messages: Iterable[Outgoing], *, queue: str) -> int:
    """Like `publish_many`, but return the number of messages skipped as duplicates."""
    envelopes = prepare_all(get_config(queue), messages)
    stored_ids = dispatch(queue, envelopes, on_commit=True, using=None)
    return sum(1 for index, stored_id in stored_ids.items() if stored_id != envelopes[index].id)


def validate_message(message: Outgoing, *, queue: str = "default") -> None:
    """Raise InvalidMessage if `publish_many` would reject the message. Nothing is sent."""
    build_envelope(get_config(queue), message)


class TopicPublisher:
    """The publishing methods of a `Handler`."""

    topic: str
    queue: str

    @hide_unknown
    def publish(
        self,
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
        queue: str | None = None,
        on_commit: bool = True,
        using: str | None = None,
        **unknown: Never,
    ) -> str:
        """Publish a message to this handler's topic.

        Takes the same options and raises the same exceptions as `groupqueue.publish`, except that
        `queue` defaults to the handler's queue.

        Returns:
            The message id.
        """
        if unknown:
            reject_keywords(self.publish, unknown)
        queue = self.queue if queue is None else queue
        message = Outgoing(
            self.topic,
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
        envelope = prepare(get_config(queue), message)
        duplicates = dispatch(queue, [envelope], on_commit=on_commit, using=using)
        return str(duplicates.get(0, envelope.id))

    @hide_unknown
    async def apublish(
        self,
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
        queue: str | None = None,
        on_commit: bool = True,
        using: str | None = None,
        **unknown: Never,
    ) -> str:
        """Async version of `publish`."""
        if unknown:
            reject_keywords(self.apublish, unknown)
        queue = self.queue if queue is None else queue
        message = Outgoing(
            self.topic,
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
        envelope = await aprepare(prepare, get_config(queue), message)
        duplicates = await adispatch(queue, [envelope], on_commit=on_commit, using=using)
        return str(duplicates.get(0, envelope.id))


def _get_ids(envelopes: Sequence[Envelope], duplicates: Duplicates) -> list[str]:
    """Return the id of each message or, for a duplicate, the id of the original message."""
    return [str(duplicates.get(index, envelope.id)) for index, envelope in enumerate(envelopes)]
