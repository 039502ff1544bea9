"""Representations of a message during publishing, storage and delivery."""

from __future__ import annotations

import datetime
import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from functools import partial
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Literal, NamedTuple

from groupqueue.common.compat import accept_old_names
from groupqueue.common.durations import Duration

LOWEST_TIER, HIGHEST_TIER = 0, 4
TIERS = range(LOWEST_TIER, HIGHEST_TIER + 1)
MAX_GROUP_BYTES = 512
MAX_TOPIC_LENGTH = 200
MAX_BATCH = 1000

DedupBy = Literal["content", "key"]
"""Whether a duplicate must have the same content, or only the same dedup key."""

MAX_TIMESTAMP_MS = 253_402_214_400_000  # 9999-12-31
MILLISECOND = datetime.timedelta(milliseconds=1)
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)

# Each element of a group's list consists of the id, the publish time, the expiry time and the body.
# Times are in epoch milliseconds; an expiry of zero means never. Also defined in
# lua/common/_constants.lua.
ID_LENGTH = 32
TIMESTAMP_LENGTH = 13
HEADER_LENGTH = ID_LENGTH + 2 * TIMESTAMP_LENGTH

SUBGROUP_SEPARATOR = b"\xff"
"""Each claimed message of a concurrent group is stored as a subgroup, whose name consists of
the group name, this separator and the message id. The separator never occurs in valid UTF-8."""


def split_subgroup(group: bytes) -> tuple[bytes, bytes]:
    """Split a subgroup name into the group name and message id.

    An ordinary group name is returned unchanged, with an empty id.
    """
    if group[-ID_LENGTH - 1 : -ID_LENGTH] == SUBGROUP_SEPARATOR:
        return group[: -ID_LENGTH - 1], group[-ID_LENGTH:]
    return group, b""


def get_group_name(key: bytes) -> str:
    """Return the name of a group, given its own key or that of a subgroup."""
    return split_subgroup(key)[0].decode(errors="surrogateescape")


@dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    """An immutable message, available to handlers as `Delivery.message`.

    Attributes:
        id: The unique id returned by `publish()`.
        group: The group within which the message is ordered.
        topic: The topic, which selects the handler.
        payload: The decoded payload.
        headers: Metadata published with the message.
        priority: The group's priority tier, from 0 (lowest) to 4.
        published_at: When the message was published, according to the server's clock.
        expires_at: When the message expires if it hasn't been delivered, or None.
    """

    id: str
    group: str
    topic: str
    payload: Any = field(repr=False)
    headers: Mapping[str, Any] = field(repr=False)
    priority: int
    published_at: datetime.datetime
    expires_at: datetime.datetime | None


# Not frozen, because that would make instantiation four times slower.
@dataclass(slots=True)
class Outgoing:
    """A message to pass to `publish_many()`.

    The fields are validated when the message is published. A duration can be a number of seconds, a
    timedelta or a string such as "15m".

    Attributes:
        topic: The topic, which selects the handler.
        payload: Any value that the queue's codec can encode.
        group: The group within which the message is ordered. If it is None, the message gets a
            group of its own.
        priority: From 0 (lowest) to 4. Only applies if the group is empty. Defaults to the
            DEFAULT_PRIORITY setting.
        headers: Metadata to store with the message.
        delay: Time until the message is due. Mutually exclusive with `eta`.
        eta: When the message is due.
        hold: Whether a delayed message joins its group immediately, blocking later messages until
            it is due.
        dedup_key: Only the first message with this key within `dedup_window` is stored.
        dedup_window: How long the key is kept. Defaults to the DEDUP_WINDOW setting.
        dedup_by: With "content", reusing a key for different content raises `DedupConflict`. With
            "key", it counts as a duplicate. Defaults to the DEDUP_BY setting.
        expires_in: Discard the message if it hasn't been delivered within this time.
        width: Number of the group's messages that may be handled concurrently, from 1 to 1,000.

    Example::

        publish_many([Outgoing("orders.paid", {"id": 17}, group="order-17")])
    """

    topic: str
    payload: Any = field(repr=False)
    group: str | None = field(kw_only=True)
    priority: int | None = field(kw_only=True, default=None)
    headers: Mapping[str, Any] | None = field(kw_only=True, default=None, repr=False)
    delay: Duration | None = field(kw_only=True, default=None)
    eta: datetime.datetime | None = field(kw_only=True, default=None)
    hold: bool = field(kw_only=True, default=False)
    dedup_key: str | None = field(kw_only=True, default=None)
    dedup_window: Duration | None = field(kw_only=True, default=None)
    dedup_by: DedupBy | None = field(kw_only=True, default=None)
    expires_in: Duration | None = field(kw_only=True, default=None)
    width: int | None = field(kw_only=True, default=None)

    @property
    def options(self) -> dict[str, Any]:
        """The options that are set, excluding group, priority and headers."""
        values = _read_options(self)
        if values == _NO_OPTIONS:  # The common case.
            return {}
        options = {
            name: value for name, value in zip(_OPTIONS, values, strict=True) if value is not None
        }
        if not self.hold:  # Unlike the other options, `hold` is False when it isn't set.
            options.pop("hold", None)
        return options

    @property
    def has_options(self) -> bool:
        """Whether the message has any of the options listed in `options`."""
        return bool(self.options)


_NOT_OPTIONS = ("topic", "payload", "group", "priority", "headers")
_OPTION_FIELDS = [option for option in fields(Outgoing) if option.name not in _NOT_OPTIONS]
_OPTIONS = tuple(option.name for option in _OPTION_FIELDS)
_NO_OPTIONS = tuple(option.default for option in _OPTION_FIELDS)
_read_options = attrgetter(*_OPTIONS)


class EnvelopeOptions(NamedTuple):
    """A message's options, encoded for the `publish_with` script."""

    expires_ms: int | None = None
    """Time until the message expires."""
    due: str = ""
    """Either "+<ms from now>" or "<epoch ms>". Empty if the message is due immediately."""
    hold: bool = False
    dedup_key: str = ""
    dedup_ms: int | None = None
    digest: str = ""
    """A content hash for detecting dedup conflicts. With a `*` prefix, it is stored but not
    compared."""
    width: int | None = None
    """The group's concurrency limit, or None to leave it unchanged."""


class Envelope(NamedTuple):
    """An encoded message that is ready to be sent."""

    id: str
    group: str
    tier: int
    body: bytes
    options: EnvelopeOptions | None = None
    topic: str = ""
    """The topic, or an empty string if the caller passed an encoded body to the transport."""
    given: Mapping[str, Any] = MappingProxyType({})
    """The publisher's original options, for `capture_published()`."""
    name: str = ""
    """The display name, for tracing. Only set if the queue has middleware."""
    headers: Mapping[str, Any] | None = None
    """The headers in the body, for tracing. Only set if the queue has middleware."""
    result_ms: int = 0
    """How long to keep the task record that is created with the message. Not kept in the outbox."""
    needs_link: bool = False
    """Whether a duplicate's id must lead to the original's result. Not kept in the outbox."""
    former_digest: str = ""
    """The digest that earlier releases give this content, if it differs. Not kept in the outbox."""
    retention_ms: int = 0
    """How long to keep a task that is dropped for another task's key. Not kept in the outbox."""


class Leased(bytes):
    """A message in a batch lease other than the first. Its fields are decoded on demand."""

    __slots__ = ()

    @property
    def id(self) -> str:
        """The message's id."""
        return split_element(self)[0]

    @property
    def payload(self) -> bytes:
        """The encoded body."""
        return get_body(self)


@accept_old_names
class Lease(NamedTuple):
    """A worker's exclusive claim on a group's first message.

    The lease is valid until the visibility timeout expires. A batch lease also covers some of the
    following messages.

    Attributes:
        group: The group's name.
        token: The fencing token, greater than that of every earlier lease on the shard.
        id: The message's id.
        payload: The encoded body.
        priority: The group's priority tier.
        deliveries: Number of times the message has been delivered, including this time.
        failures: Number of those deliveries that failed.
        published_ms: Publish time in epoch milliseconds.
        expires_ms: Expiry time in epoch milliseconds, or 0 if the message doesn't expire.
        rest: The remaining messages of a batch, in order.
        failing_since_ms: Server time of the first failure or the end of a later pause, or 0.
        is_alone: Whether the message is delivered on its own instead of in a batch, in order to
            find out which message crashed a worker.
        lane: In a concurrent group, the id that names the message's subgroup, under which the
            message is stored. Empty for other groups.
        outages: Number of failures caused by transient errors.
        outage_since_ms: The same for the first transient error.
    """

    group: str
    token: int
    id: str
    payload: bytes
    priority: int
    deliveries: int
    failures: int
    published_ms: int
    expires_ms: int
    rest: tuple[Leased, ...] = ()
    failing_since_ms: int = 0
    is_alone: bool = False
    lane: str = ""
    outages: int = 0
    outage_since_ms: int = 0

    @property
    def key(self) -> bytes:
        """The name that the lease is stored under: its subgroup, or else its group."""
        group = self.group.encode(errors="surrogateescape")
        subgroup_id = self.lane.encode(errors="surrogateescape")
        return group + SUBGROUP_SEPARATOR + subgroup_id if subgroup_id else group

    @property
    def crashes(self) -> int:
        """The number of earlier deliveries that ended without the worker reporting an outcome."""
        return self.deliveries - 1 - self.failures

    def of(self, leased: Leased) -> Lease:
        """Return a lease for one of the messages in `rest`, with a delivery count of 1."""
        message_id, published_ms, expires_ms, body = split_element(leased)
        deliveries = 1
        failures = 0
        return new_lease(
            self.group,
            self.token,
            message_id,
            body,
            self.priority,
            deliveries,
            failures,
            published_ms,
            expires_ms,
        )


new_lease: Callable[..., Lease] = partial(inspect.unwrap(Lease.__new__), Lease)
"""A faster constructor that bypasses `accept_old_names`, for use on hot paths."""


def split_element(element: bytes) -> tuple[str, int, int, bytes]:
    """Split a list element into id, publish time, expiry time (0 for never) and body.

    If the header is malformed, the whole element is returned as the body. The codec then rejects
    it, and the worker treats it as a corrupt message.
    """
    message_id = element[:ID_LENGTH].decode("utf-8", "surrogateescape")
    timestamps = element[ID_LENGTH:HEADER_LENGTH]
    if len(timestamps) == 2 * TIMESTAMP_LENGTH and timestamps.isdigit():
        published_ms = int(timestamps[:TIMESTAMP_LENGTH])
        expires_ms = int(timestamps[TIMESTAMP_LENGTH:])
        return message_id, published_ms, expires_ms, element[HEADER_LENGTH:]
    return message_id, 0, 0, element


def get_body(element: bytes) -> bytes:
    """Return the body of a list element. See `split_element()`."""
    timestamps = element[ID_LENGTH:HEADER_LENGTH]
    has_header = len(timestamps) == 2 * TIMESTAMP_LENGTH and timestamps.isdigit()
    return element[HEADER_LENGTH:] if has_header else element


def from_epoch_ms(milliseconds: float) -> datetime.datetime:
    """Convert epoch milliseconds to an aware UTC datetime, clamping out-of-range values."""
    clamped = min(max(milliseconds, 0), MAX_TIMESTAMP_MS)
    try:
        return datetime.datetime.fromtimestamp(clamped / 1000, tz=datetime.UTC)
    except OSError:  # Windows rejects dates after the year 3000. Addition works, but is slower.
        return _EPOCH + MILLISECOND * clamped
