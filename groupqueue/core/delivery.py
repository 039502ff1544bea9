"""The `Delivery` object that handlers receive."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextvars import Context, ContextVar
from typing import TYPE_CHECKING, Any, Generic, final

from groupqueue.common.compat import accept_old_names
from groupqueue.core.codec import Content
from groupqueue.core.display_names import get_name
from groupqueue.core.messages import Lease, Leased, Message, from_epoch_ms

if TYPE_CHECKING:
    # A bare `Delivery` means `Delivery[Any]`. TypeVar only supports defaults since Python 3.13.
    from typing_extensions import TypeVar

    from groupqueue.core.settlements import TaskSuccess

    P_co = TypeVar("P_co", covariant=True, default=Any)
else:
    from typing import TypeVar

    P_co = TypeVar("P_co", covariant=True)


@final
@accept_old_names
class Delivery(Generic[P_co]):
    """A message as passed to a handler, with details of the current attempt.

    Annotate the handler's argument as `Delivery[OrderPaid]` to validate each payload and convert it
    to that type. That requires msgspec, unless the type is a Pydantic model.

    A message can be delivered more than once. Use its `id` to detect duplicates, or declare the
    handler with `once=True`. A long-running handler should check `lease_lost` periodically and
    return when it is true, because another worker may already be handling the message.

    Args:
        lease: The lease that covers the message.
        content: The decoded message body.
        queue: Name of the queue.
        leased: The stored message. Only needed if it isn't the first message of its lease.

    Example::

        @handler("orders.paid")
        def send_receipt(delivery: Delivery[OrderPaid]) -> None:
            email_receipt(delivery.payload.order_id)
    """

    __slots__ = (
        "_content",
        "_first_enqueued_id",
        "_is_acknowledged",
        "_is_lost",
        "_lease",
        "_leased",
        "_log_context",
        "_message",
        "_next_step",
        "_own_lease",
        "_queue",
        "_survivor_id",
        "get_call",
        "reporter",
        "result_stored_at",
        "task_result",
        "task_start_ms",
    )

    def __init__(
        self, lease: Lease, content: Content, queue: str, leased: Leased | None = None
    ) -> None:
        self._lease = lease
        self._content = content
        self._queue = queue
        self._leased = leased
        self._own_lease: Lease | None = None
        """Caches `lease` for a message that isn't the first of `_lease`."""
        self._message: Message | None = None
        self._is_lost = False
        self._is_acknowledged = False
        self.task_result: TaskSuccess | None = None
        """A task's result that the worker must store with the settlement. For internal use."""
        self.result_stored_at = 0.0
        """If that result was written early, the monotonic time of the write. For internal use."""
        self.task_start_ms = 0
        """If a task's start is unrecorded, the retention of its record. For internal use."""
        self.reporter: Any = None
        """What sends a task's progress, once it has reported any. For internal use."""
        self.get_call: Callable[[], Any] | None = None
        """A weak reference to the worker's call, which has the clock. For internal use."""
        self._log_context: Context | None = None
        """The call's context variables, for the records that other threads log about it."""
        self._survivor_id = ""
        """If `once` skips the message because it was superseded, the message that replaced it."""
        self._first_enqueued_id = ""
        """The first message that a task has enqueued in its own group."""
        self._next_step = ""
        """The name of the first such message that continues the task's work."""

    @property
    def message(self) -> Message:
        """The full message, including its priority and timestamps."""
        if self._message is None:
            self._message = build_message(self.lease, self._content)
        return self._message

    @property
    def queue(self) -> str:
        """The name of the queue that the message came from."""
        return self._queue

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1. Crashes don't count as attempts."""
        return self.lease.failures + 1

    @property
    def deliveries(self) -> int:
        """The number of times the message has been delivered, including this time."""
        return self.lease.deliveries

    @property
    def crashes(self) -> int:
        """The number of earlier deliveries that ended without an outcome."""
        return self.lease.crashes

    @property
    def fencing_token(self) -> int:
        """A number that increases with each lease of the group. Use it to reject stale writes."""
        return self._lease.token

    @property
    def lease_lost(self) -> bool:
        """Whether the lease has expired or was ended in Redis. Once true, it stays true."""
        call = self.get_call() if self.get_call else None
        if call:
            call.check_leases()
        return self._is_lost

    @property
    def lease(self) -> Lease:
        """The lease under which the message was delivered."""
        if self._leased is None:
            return self._lease
        if self._own_lease is None:  # Built lazily because few handlers use it.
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
    def name(self) -> str:
        """The name shown to operators: a task's dotted path, otherwise the topic."""
        return get_name(self._content.topic, self._content.payload)

    @property
    def payload(self) -> P_co:
        """The message's payload, converted to the handler's annotated type if it has one."""
        payload: P_co = self._content.payload
        return payload

    @property
    def headers(self) -> Mapping[str, Any]:
        """The message's headers, or an empty mapping if it has none."""
        return self._content.headers

    @property
    def is_acknowledged(self) -> bool:
        """Whether `acknowledge` was called."""
        return self._is_acknowledged

    def acknowledge(self) -> None:
        """Mark this message as handled, even if the batch handler fails later.

        If the handler raises an exception, the acknowledged messages at the start of the batch are
        removed from the queue, and the failure is attributed to the first unacknowledged message.
        Returning normally acknowledges the whole batch.
        """
        self._is_acknowledged = True

    def take_back(self) -> None:
        """Undo `acknowledge()`. The worker calls this when the handler's transaction rolls back."""
        self._is_acknowledged = False

    @property
    def lease_key(self) -> bytes:
        """The key that the lease is stored under. See `Lease.key`."""
        return self._lease.key

    @property
    def is_head(self) -> bool:
        """Whether this is the first message of its lease."""
        return self._leased is None

    @property
    def leased_ids(self) -> Sequence[str]:
        """The ids of all messages that were leased together, in order."""
        return [self._lease.id, *(leased.id for leased in self._lease.rest)]

    def convert_payload(self, read: Callable[[Any], Any]) -> None:
        """Replace the payload with `read(payload)`.

        The worker calls this before it calls the handler.
        """
        self._content = self._content._replace(payload=read(self._content.payload))

    def mark_lost(self) -> None:
        """Mark the lease as lost. The worker calls this from a background thread."""
        self._is_lost = True

    def __getstate__(self) -> tuple[None, dict[str, Any]]:
        unpicklable = {"get_call": None, "reporter": None, "_log_context": None}
        slots = {name: getattr(self, name) for name in self.__slots__}
        return None, slots | unpicklable  # None stands for the missing __dict__.

    def __repr__(self) -> str:
        # Omit the payload so that deliveries are safe to log.
        return (
            f"<Delivery of {self.name!r} {self.id} in group {self.group!r}, attempt {self.attempt}>"
        )


def build_message(lease: Lease, content: Content) -> Message:
    """Build a Message from a lease and its decoded body."""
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


current_delivery: ContextVar[Delivery | None] = ContextVar("groupqueue_task", default=None)
"""The delivery of the task that is running in this context."""
