"""What is a handler given: a message, and what is known of its delivery?"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Generic, final

from groupqueue.core.codec import Content
from groupqueue.core.messages import Lease, Leased, Message, from_epoch_ms

if TYPE_CHECKING:
    # A plain `Delivery` has payloads of any type. Python has such defaults from 3.13 on.
    from typing_extensions import TypeVar

    P_co = TypeVar("P_co", covariant=True, default=Any)
else:
    from typing import TypeVar

    P_co = TypeVar("P_co", covariant=True)


@final
class Delivery(Generic[P_co]):
    """One hand-over of a message to a handler.

    `Delivery[OrderPaid]` in a handler's annotation has each payload checked and made an OrderPaid.

    A message can be delivered more than once: detect that by its `id`, or use `once=True`.
    A long handler should check `lease_lost` periodically and return when it is true, because
    another worker may already be handling the message.
    """

    __slots__ = (
        "_content",
        "_is_acknowledged",
        "_is_lost",
        "_lease",
        "_leased",
        "_message",
        "_own_lease",
        "_queue",
    )

    def __init__(
        self, lease: Lease, content: Content, queue: str, leased: Leased | None = None
    ) -> None:
        """Take the lease of the message; `leased` is the message unless it is the lease's head."""
        self._lease = lease
        self._content = content
        self._queue = queue
        self._leased = leased
        self._own_lease: Lease | None = None
        self._message: Message | None = None
        self._is_lost = self._is_acknowledged = False

    @property
    def message(self) -> Message:
        """The message."""
        if self._message is None:
            self._message = build_message(self.lease, self._content)
        return self._message

    @property
    def queue(self) -> str:
        """The name of the queue that the message came from."""
        return self._queue

    @property
    def attempt(self) -> int:
        """Which attempt of a handler this is, 1 for the first; crashes do not count."""
        return self.lease.failures + 1

    @property
    def deliveries(self) -> int:
        """How often the message was handed over, this time included."""
        return self.lease.deliveries

    @property
    def crashes(self) -> int:
        """How many earlier deliveries ended without a result."""
        return self.lease.crashes

    @property
    def fencing_token(self) -> int:
        """The lease's number: larger than that of every earlier lease of the group."""
        return self._lease.token

    @property
    def lease_lost(self) -> bool:
        """Whether the worker knows that it has lost the lease."""
        return self._is_lost

    @property
    def lease(self) -> Lease:
        """The lease under which the message was handed over."""
        if self._leased is None:
            return self._lease
        if self._own_lease is None:  # few handlers look at it
            self._own_lease = self._lease.of(self._leased)
        return self._own_lease

    @property
    def id(self) -> str:
        """The message's id."""
        return self.lease.id

    @property
    def group(self) -> str:
        """The message's group."""
        return self._lease.group

    @property
    def topic(self) -> str:
        """The message's topic."""
        return self._content.topic

    @property
    def payload(self) -> P_co:
        """The message's payload, in the type that the handler's annotation names, if any."""
        payload: P_co = self._content.payload
        return payload

    @property
    def headers(self) -> Mapping[str, Any]:
        """The message's headers; empty when it has none."""
        return self._content.headers

    @property
    def is_acknowledged(self) -> bool:
        """Whether `acknowledge` was called."""
        return self._is_acknowledged

    def acknowledge(self) -> None:
        """Say that this message of a batch is done, even if the handler fails later.

        When the handler then raises an error, the acknowledged messages at the start of the batch
        are finished. The error counts for the first message that was not acknowledged. A handler
        that returns has finished the whole batch and need not call this.
        """
        self._is_acknowledged = True

    def take_back(self) -> None:
        """Forget that it was acknowledged: what its handler wrote is rolled back."""
        self._is_acknowledged = False

    @property
    def place(self) -> bytes:
        """What the queue calls the place of the lease: the group, or a wide group's message."""
        return self._lease.key

    @property
    def leased_ids(self) -> Sequence[str]:
        """The ids of all messages that were leased together, in order."""
        return [self._lease.id, *(leased.id for leased in self._lease.rest)]

    def convert_payload(self, read: Callable[[Any], Any]) -> None:
        """Replace the payload by what `read` makes of it; for the worker, before the handler."""
        self._content = self._content._replace(payload=read(self._content.payload))

    def mark_lost(self) -> None:
        """Note that the lease is lost; the worker's lease keeper calls this in its own thread."""
        self._is_lost = True

    def __repr__(self) -> str:
        # Without the payload, so that a delivery may be logged.
        return (
            f"<Delivery of {self.topic!r} {self.id} in group {self.group!r},"
            f" attempt {self.attempt}>"
        )


def build_message(lease: Lease, content: Content) -> Message:
    """Return the head of a lease as a message, given its decoded body."""
    return Message(
        id=lease.id,
        group=lease.group,
        topic=content.topic,
        payload=content.payload,
        headers=content.headers,
        priority=lease.priority,
        published_at=from_epoch_ms(lease.published_ms),
        expires_at=from_epoch_ms(lease.expires_ms) if lease.expires_ms else None,
    )
