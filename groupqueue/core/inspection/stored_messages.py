"""Decode the messages that wait in a group or are scheduled."""

from __future__ import annotations

import datetime
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from groupqueue.common.compat import accept_old_names
from groupqueue.core.codec import Codec, Content
from groupqueue.core.display_names import get_name
from groupqueue.core.inspection.snapshot import GroupView, decode_text
from groupqueue.core.messages import from_epoch_ms, split_element

CANCELLED_EXPIRY = 2  # See lua/common/_constants.lua.


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredMessage:
    """A message as stored in the queue.

    Attributes:
        id: The message's id.
        topic: The topic, or an empty string if the body cannot be decoded.
        payload: The decoded payload.
        headers: Metadata published with the message.
        published_at: When the message was published.
        size_bytes: Size of the encoded body.
    """

    id: str
    topic: str
    payload: Any = field(repr=False)
    headers: Mapping[str, Any] = field(repr=False)
    published_at: datetime.datetime
    size_bytes: int
    _expires_ms: int = field(default=0, repr=False, compare=False)

    @property
    def name(self) -> str:
        """A task's dotted path, otherwise the topic."""
        return get_name(self.topic, self.payload)


@accept_old_names
class MessagePage(NamedTuple):
    """A page of a group's messages, returned by `Queue.peek()`.

    Attributes:
        depth: Total number of messages in the group.
        messages: The messages on this page, in delivery order.
    """

    depth: int
    messages: tuple[StoredMessage, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Scheduled:
    """A message that is not due yet.

    Attributes:
        id: The message's id.
        group: The message's group.
        due_at: When the message becomes due.
        is_held: Whether it was published with `hold`, which adds it to its group immediately.
        message: The message, or None if `is_held` is true. Use `Queue.peek()` to read a
            holding message.
    """

    id: str
    group: str
    due_at: datetime.datetime
    is_held: bool
    message: StoredMessage | None


@accept_old_names
class ScheduledPage(NamedTuple):
    """A page of scheduled messages.

    Attributes:
        total: Total number of scheduled messages in the queue.
        messages: The messages on this page, ordered by due time.
    """

    total: int
    messages: tuple[Scheduled, ...]


def peek_decoder(codec: Codec) -> Callable[[Any], MessagePage]:
    """Return a decoder for `peek` replies."""
    return lambda reply: MessagePage(
        reply[0], tuple(decode_message(element, codec) for element in reply[1])
    )


def agenda_decoder(codec: Codec) -> Callable[[Any], ScheduledPage]:
    """Return a decoder for `list_scheduled` replies."""
    return lambda reply: ScheduledPage(
        reply[0], tuple(decode_scheduled(row, codec) for row in reply[1])
    )


def decode_message(element: bytes, codec: Codec) -> StoredMessage:
    """Decode an element of a group's list. A corrupt message gets an empty topic."""
    message_id, published_ms, expires_ms, body = split_element(element)
    message = decode_body(message_id, published_ms, body, codec)
    return replace(message, _expires_ms=expires_ms) if expires_ms else message


def get_expiry_ms(message: StoredMessage | GroupView) -> float:
    """Return when a message or a group's head expires, in epoch milliseconds, or infinity."""
    expires_ms = message._head_expires_ms if isinstance(message, GroupView) else message._expires_ms
    return expires_ms if expires_ms > CANCELLED_EXPIRY else math.inf


def decode_body(message_id: str, published_ms: int, body: bytes, codec: Codec) -> StoredMessage:
    """Decode a message whose header is stored separately."""
    try:
        content = codec.decode(body)
    except Exception:  # A custom codec can raise anything.
        content = Content("", None, {})
    return StoredMessage(
        id=message_id,
        topic=content.topic,
        payload=content.payload,
        headers=content.headers,
        published_at=from_epoch_ms(published_ms),
        size_bytes=len(body),
    )


def decode_scheduled(row: list[bytes], codec: Codec) -> Scheduled:
    """Decode a row of the `list_scheduled` script."""
    message_id, due, record = row
    is_held = record.startswith(b"H")
    # A malformed record is shown as a corrupt message.
    group_end = 10 + (int(record[6:10]) if record[6:10].isdigit() else 0)
    return Scheduled(
        id=decode_text(message_id),
        group=(record[1:] if is_held else record[10:group_end]).decode(errors="surrogateescape"),
        due_at=from_epoch_ms(float(due)),
        is_held=is_held,
        message=None if is_held else decode_message(record[group_end:], codec),
    )
