"""What is a message: when it is published, in the queue, and in a handler?"""

from __future__ import annotations

import datetime
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from functools import partial
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Literal, NamedTuple

from groupqueue.core.field_aliases import accept_field_alias

LOWEST_TIER, HIGHEST_TIER = 0, 4
TIERS = range(LOWEST_TIER, HIGHEST_TIER + 1)
MAX_GROUP_BYTES = 512
MAX_TOPIC_LENGTH = 200

DedupBy = Literal["content", "key"]
"""What makes a message with a known dedup key a duplicate: equal content, or the key alone."""

MAX_TIMESTAMP_MS = 253_402_214_400_000  # 9999-12-31

# An element of a group's list begins with the id, when it was published and when it expires. Both
# moments are epoch ms, or zeros for never. Then comes the body.
ID_LENGTH, TIMESTAMP_LENGTH = 32, 13
HEADER_LENGTH = ID_LENGTH + 2 * TIMESTAMP_LENGTH

SLOT_SEPARATOR = b"\xff"
"""A started message of a wide group is stored as a group of its own. That group's name is the wide
group's name, this byte and the message's id. UTF-8 has no such byte."""


def split_slot(group: bytes) -> tuple[bytes, bytes]:
    """Split the name under which a started message is stored into its wide group and its id.

    Any other group's name is returned whole, with an empty id.
    """
    if group[-ID_LENGTH - 1 : -ID_LENGTH] == SLOT_SEPARATOR:
        return group[: -ID_LENGTH - 1], group[-ID_LENGTH:]
    return group, b""


@dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    """One message as a handler sees it; immutable."""

    id: str
    group: str
    topic: str
    payload: Any = field(repr=False)
    headers: Mapping[str, Any] = field(repr=False)
    priority: int
    published_at: datetime.datetime
    expires_at: datetime.datetime | None


# Not frozen: making one would take four times as long.
@dataclass(slots=True)
class Outgoing:
    """One message to publish: `Outgoing("orders.paid", {"id": 17}, group="order-17")`.

    Its fields are all options of a message, for every function that publishes. core.message_options
    checks them.
    """

    topic: str
    payload: Any = field(repr=False)
    group: str | None = field(kw_only=True)
    priority: int | None = field(kw_only=True, default=None)
    headers: Mapping[str, Any] | None = field(kw_only=True, default=None, repr=False)
    delay: float | datetime.timedelta | None = field(kw_only=True, default=None)
    eta: datetime.datetime | None = field(kw_only=True, default=None)
    hold: bool = field(kw_only=True, default=False)
    dedup_key: str | None = field(kw_only=True, default=None)
    dedup_window: float | datetime.timedelta | None = field(kw_only=True, default=None)
    dedup_by: DedupBy | None = field(kw_only=True, default=None)
    expires_in: float | datetime.timedelta | None = field(kw_only=True, default=None)
    width: int | None = field(kw_only=True, default=None)

    @property
    def options(self) -> dict[str, Any]:
        """The options that were given, without group, priority and headers."""
        values = _read_options(self)
        if values == _NO_OPTIONS:  # nearly always
            return {}
        given = zip(_OPTIONS, values, strict=True)
        return {
            name: value for name, value in given if value or (value is not None and name != "hold")
        }

    @property
    def has_options(self) -> bool:
        """Whether `options` is not empty."""
        return bool(self.options)


@dataclass(slots=True)
class Publication(Outgoing):
    """What `publish` takes: a message, its queue, and whether it waits for a commit."""

    queue: str = field(kw_only=True, default="default")
    on_commit: bool = field(kw_only=True, default=True)
    using: str | None = field(kw_only=True, default=None)


# Python's error for a wrong argument shows this name.
Publication.__init__.__qualname__ = "publish"

# All fields but topic, payload, group, priority and headers.
_OPTIONS = tuple(option.name for option in fields(Outgoing))[5:]
_NO_OPTIONS = tuple(option.default for option in fields(Outgoing))[5:]
_read_options = attrgetter(*_OPTIONS)


class EnvelopeOptions(NamedTuple):
    """One message's options as they are sent; see the script publish_with."""

    expires_ms: int | None = None
    """How long from now until it expires."""
    due: str = ""
    """"+<ms from now>", "<epoch ms>", or empty for at once."""
    hold: bool = False
    dedup_key: str = ""
    dedup_ms: int | None = None
    digest: str = ""
    """A hash of the content: the same key with another digest is a conflict. After a `*` it is only
    noted: the key alone decides."""
    width: int | None = None
    """How many messages of the group may be in flight at once; None changes nothing."""


class Envelope(NamedTuple):
    """One message ready to be sent, with its encoded body and its tier."""

    id: str
    group: str
    tier: int
    body: bytes
    options: EnvelopeOptions | None = None
    topic: str = ""
    """Empty when the caller gave the transport an encoded body."""
    given: Mapping[str, Any] = MappingProxyType({})
    """The options as the publisher gave them, for `capture_published`."""


class Leased(bytes):
    """A message behind the head of a lease of several: its element, decoded when it is needed."""

    __slots__ = ()

    @property
    def id(self) -> str:
        """The message's id."""
        return split_element(self)[0]

    @property
    def payload(self) -> bytes:
        """The body as published."""
        return get_body(self)


class Lease(NamedTuple):
    """A group's head, leased to a worker until the visibility timeout ends.

    With a batch it has some of the messages behind the head as well.
    """

    group: str
    token: int
    """The fencing token: larger than that of every earlier lease of the shard."""
    id: str
    payload: bytes
    """The body as published; the codec decodes it."""
    priority: int
    deliveries: int
    """How often this message was handed over, this time included."""
    failures: int
    """How many of those hand-overs a handler reported as failed."""
    published_ms: int
    expires_ms: int
    rest: tuple[Leased, ...] = ()
    """The leased messages behind the head, in order."""
    failing_since_ms: int = 0
    """When a handler first reported the message as failed, on the server's clock; 0 for never."""
    is_alone: bool = False
    """Whether the head is leased without those behind it, because a worker crashed with all of
    them: only so can it be found out which one is to blame."""
    lane: str = ""
    """For a started message of a wide group, its id as it is stored; else empty."""
    outages: int = 0
    """How many of the failures were trouble outside; see core.transient_errors."""
    outage_since_ms: int = 0
    """When the first of these was reported, on the server's clock; 0 for never."""

    @property
    def place(self) -> str:
        """Alias of `lane`."""
        return self.lane

    @property
    def key(self) -> bytes:
        """The name that is leased: of the group, or of a wide group's started message."""
        group = self.group.encode(errors="surrogateescape")
        lane = self.lane.encode(errors="surrogateescape")
        return group + SLOT_SEPARATOR + lane if lane else group

    @property
    def crashes(self) -> int:
        """How many earlier deliveries ended without a result."""
        return self.deliveries - 1 - self.failures

    def of(self, leased: Leased) -> Lease:
        """Return the lease as if one message behind the head were leased alone, the first time."""
        identifier, published_ms, expires_ms, body = split_element(leased)
        return new_lease(
            self.group, self.token, identifier, body, self.priority, 1, 0, published_ms, expires_ms
        )


new_lease: Callable[..., Lease] = partial(Lease.__new__, Lease)
"""The constructor without alias handling, for code that runs once per message."""
accept_field_alias(Lease, "place", "lane")


def split_element(element: bytes) -> tuple[str, int, int, bytes]:
    """Return id, published ms, expires ms (0 for never) and body of a list element.

    Another program may have written an element without a valid beginning. The whole of it is then
    returned as the body. No codec accepts that, so the worker treats it as a corrupt message.
    """
    identifier = element[:ID_LENGTH].decode("utf-8", "surrogateescape")
    moments = element[ID_LENGTH:HEADER_LENGTH]
    if len(moments) == 2 * TIMESTAMP_LENGTH and moments.isdigit():
        published_ms, expires_ms = int(moments[:TIMESTAMP_LENGTH]), int(moments[TIMESTAMP_LENGTH:])
        return identifier, published_ms, expires_ms, element[HEADER_LENGTH:]
    return identifier, 0, 0, element


def get_body(element: bytes) -> bytes:
    """Return only the body; see `split_element`."""
    moments = element[ID_LENGTH:HEADER_LENGTH]
    is_whole = len(moments) == 2 * TIMESTAMP_LENGTH and moments.isdigit()
    return element[HEADER_LENGTH:] if is_whole else element


def from_epoch_ms(milliseconds: float) -> datetime.datetime:
    """Return a moment of the server's clock, in epoch ms, as an aware datetime in UTC.

    A moment outside the calendar, which only another program can have written, becomes the first
    or the last one of the calendar.
    """
    known = min(max(milliseconds, 0), MAX_TIMESTAMP_MS)
    return datetime.datetime.fromtimestamp(known / 1000, tz=datetime.UTC)
