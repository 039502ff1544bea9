"""How does a test check what was published? It captures the messages instead of sending them."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, overload
from unittest import mock

from groupqueue import publishing
from groupqueue.conf import get_config
from groupqueue.core.calls import Duplicates, ScriptCall
from groupqueue.core.message_options import encode_due_time
from groupqueue.core.messages import Envelope, Outgoing, from_epoch_ms
from groupqueue.testing import transactions
from groupqueue.transport.async_redis import AsyncRedisTransport
from groupqueue.transport.connections import get_async_transport, get_transport
from groupqueue.transport.redis import RedisTransport

MOST_CHARACTERS_SHOWN = 300


@dataclass(slots=True)
class PublishedMessage(Outgoing):
    """One message that was published, as a handler would get it, with its options.

    The queue's codec has encoded and decoded the payload: with JSON a tuple becomes a list, and a
    date a text. It is not made the type that a handler's annotation names.
    `delay` and `expires_in` are seconds; `eta` is aware and exact to the millisecond.
    """

    id: str = field(kw_only=True)
    queue: str = field(kw_only=True)

    def __str__(self) -> str:
        details: dict[str, Any] = {"group": self.group, "payload": self.payload}
        usual = {"queue": "default", "priority": 0, "headers": {}}
        details |= {name: value for name in usual if (value := getattr(self, name)) != usual[name]}
        details |= self.options
        return _described(self.topic, details)


class PublishedMessages(Sequence[PublishedMessage]):
    """The messages that `capture_published` has captured, in the order in which they were sent."""

    def __init__(self, queue: str | None = None) -> None:
        """Use `capture_published`."""
        self.queue = queue
        """The queue whose messages are captured; None for all queues."""
        self._messages: list[PublishedMessage] = []

    @overload
    def __getitem__(self, index: int) -> PublishedMessage: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[PublishedMessage]: ...
    def __getitem__(self, index: int | slice) -> PublishedMessage | Sequence[PublishedMessage]:
        return self._messages[index]

    def __len__(self) -> int:
        return len(self._messages)

    def __repr__(self) -> str:
        return f"<PublishedMessages {self._messages!r}>"

    def topics(self) -> list[str]:
        """Return the messages' topics, in order."""
        return [message.topic for message in self]

    def matching(self, topic: str | None = None, **criteria: Any) -> list[PublishedMessage]:
        """Return the messages of a topic, or of any, whose fields equal everything given.

        Payloads, headers and lengths of time may be given as they were when publishing.
        Raises TypeError for what is no field.
        """
        known = [option.name for option in fields(PublishedMessage)]
        for name in criteria:
            if name not in known:
                raise TypeError(f"a published message has no {name!r}, only {', '.join(known)}")
        return [
            message
            for message in self
            if topic in (None, message.topic)
            and all(_has(message, name, value) for name, value in criteria.items())
        ]

    def assert_published(
        self, topic: str, *, count: int | None = None, **criteria: Any
    ) -> list[PublishedMessage]:
        """Return the messages that match; raise AssertionError when there is none.

        With `count`, raise it unless exactly so many match.
        """
        found = self.matching(topic, **criteria)
        if len(found) == count or (count is None and found):
            return found
        times = {None: "", 1: " once"}.get(count, f" {count} times")
        raise AssertionError(
            f"expected {_described(topic, criteria)} to be published{times},"
            f" found {len(found) or 'none'}. {self._account()}"
        )

    def assert_nothing_published(self) -> None:
        """Raise AssertionError when there is any message."""
        if self:
            raise AssertionError(f"expected nothing to be published. {self._account()}")

    def clear(self) -> None:
        """Forget the messages so far."""
        self._messages.clear()

    def add(self, queue: str, envelopes: Sequence[Envelope]) -> None:
        """Add messages that would have been sent to a queue."""
        codec = get_config(queue).codec
        for envelope in envelopes:
            content = codec.decode(envelope.body)
            self._messages.append(
                PublishedMessage(
                    content.topic,
                    content.payload,
                    id=envelope.id,
                    queue=queue,
                    group=None if envelope.group == envelope.id else envelope.group,
                    priority=envelope.tier,
                    headers=content.headers,
                    **{name: _as_kept(name, value) for name, value in envelope.given.items()},
                )
            )

    def _account(self) -> str:
        if self:
            lines = [f"\n  {number}. {message}" for number, message in enumerate(self, 1)]
            return f"Published, in this order:{''.join(lines)}"
        if transactions.has_unsent():
            return (
                "Nothing was published, but a transaction is open in which publish() was called:"
                " messages are sent after the commit, and a TestCase never commits. Wrap the"
                " code under test in captureOnCommitCallbacks(execute=True), inside"
                " capture_published()."
            )
        return "Nothing was published."


@contextlib.contextmanager
def capture_published(queue: str | None = None) -> Iterator[PublishedMessages]:
    """Capture messages instead of sending them; a context manager that gives the growing list.

    Everything else is as usual: messages are checked, those published inside `atomic()`
    wait for the commit, and the signal message_published is sent. With `queue` only that queue's
    messages are captured, and those of other queues are sent. Raises UnknownQueue.
    """
    if queue is not None:
        get_config(queue)
    published = PublishedMessages(queue)
    _captures.append(published)
    try:
        with (
            mock.patch.object(publishing, "get_transport", _get_transport),
            mock.patch.object(publishing, "get_async_transport", _get_async_transport),
        ):
            yield published
    finally:
        # Not list.remove(), which would find any capture with equal messages.
        _captures[:] = [capture for capture in _captures if capture is not published]


# Helpers ---------------------------------------------------------------------------------

_captures: list[PublishedMessages] = []
"""The captures of all open `capture_published` blocks. Nested ones all get a message."""


def _has(message: PublishedMessage, name: str, value: Any) -> bool:
    kept = getattr(message, name)
    if kept == _as_kept(name, value):
        return True
    if name not in ("payload", "headers"):
        return False
    codec = get_config(message.queue).codec
    try:
        return bool(kept == codec.decode(codec.encode(message.topic, value, None)).payload)
    except Exception:  # It is nothing that can be published, such as mock.ANY.
        return False


def _as_kept(name: str, value: Any) -> Any:
    """Return an option's value as a PublishedMessage has it."""
    if name in ("delay", "dedup_window", "expires_in") and value is not None:
        seconds = value.total_seconds() if isinstance(value, datetime.timedelta) else value
        return round(seconds * 1000) / 1000
    if name == "eta" and isinstance(value, datetime.datetime):
        return from_epoch_ms(int(encode_due_time(None, value, aware_only=False)))
    return value


class _Capture:
    """Replaces a queue's transport while its messages are captured."""

    def __init__(self, queue: str) -> None:
        self._queue = queue

    def publish_envelopes(self, envelopes: Sequence[Envelope], **_shard: object) -> Duplicates:
        for capture in _captures_of(self._queue):
            capture.add(self._queue, envelopes)
        return {}

    def perform(self, call: ScriptCall[Any]) -> None:
        """Leave out what else the server would be told, or asked, of the messages."""


class _AsyncCapture:
    """Replaces a queue's async transport while its messages are captured."""

    def __init__(self, queue: str) -> None:
        self._capture = _Capture(queue)

    async def publish_envelopes(
        self, envelopes: Sequence[Envelope], **_shard: object
    ) -> Duplicates:
        return self._capture.publish_envelopes(envelopes)


def _get_transport(queue: str) -> RedisTransport | _Capture:
    return _Capture(queue) if _captures_of(queue) else get_transport(queue)


def _get_async_transport(queue: str) -> AsyncRedisTransport | _AsyncCapture:
    return _AsyncCapture(queue) if _captures_of(queue) else get_async_transport(queue)


def _captures_of(queue: str) -> list[PublishedMessages]:
    return [capture for capture in _captures if capture.queue in (None, queue)]


def _described(topic: str, details: Mapping[str, Any]) -> str:
    """Describe a message, such as `'orders.paid' with group 'order-17'`; shortened if too long."""
    text = ", ".join(f"{name} {value!r}" for name, value in details.items())
    if len(text) > MOST_CHARACTERS_SHOWN:
        text = f"{text[:MOST_CHARACTERS_SHOWN]}…"
    return f"{topic!r} with {text}" if text else repr(topic)
