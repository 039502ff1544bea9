"""The state of a lease in a worker process, from claim to settlement."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from groupqueue.conf import QueueConfig
from groupqueue.core.calls import Settlement
from groupqueue.core.delivery import Delivery
from groupqueue.core.messages import Lease
from groupqueue.handlers import Handler
from groupqueue.worker.handler_metrics import HandlerMetrics

if TYPE_CHECKING:
    from groupqueue.outbox.inbox_queries import State


def always_false() -> bool:
    """Return False. The default for stop conditions."""
    return False


@dataclass(slots=True, eq=False)
class InFlight:
    """A lease held by this process."""

    queue: QueueConfig
    lease: Lease
    expires_at: float
    """The monotonic time at which the lease expires unless it is renewed."""
    renewed_at: float
    handles_all: bool = False
    """Whether to keep calling handlers until the lease has no more messages. Otherwise it is
    settled after one call."""
    is_stopping: Callable[[], bool] = always_false
    """Returns True if no more messages of the lease should be started."""
    metrics: HandlerMetrics = field(default_factory=HandlerMetrics)
    """The handler metrics for this queue."""
    shard: int = 0
    """The shard that holds the lease. The fencing token is only valid on that shard."""
    claim_size: int = 1
    """The number of messages requested by the claim.

    It is set to the maximum if the group had no more messages.
    """
    batch_size: int = 1
    """The maximum batch size of the first message's handler."""
    is_deferred: bool = False
    """Whether Redis may have to extend, coalesce or park the lease before it starts."""
    is_mixable: bool = False
    """Whether the lease may share a handler call with those of other groups."""
    is_split: bool = False
    """Whether the lease is being rerun to find the group that made a cross-group batch fail."""
    pid: int = field(default_factory=os.getpid)
    """The process that holds the lease. Used to detect a fork in a handler."""
    handler: Handler[Any] | None = None
    deliveries: list[Delivery] = field(default_factory=list)
    """The deliveries that have been prepared for handlers so far, in order."""
    done: int = 0
    """The number of finished deliveries."""
    timings: list[tuple[str, float]] | None = None
    """With HISTORY, the handler's label and duration for each finished or failed delivery."""
    prefetched_with: Iterable[InFlight] = ()
    """A live view of the leases that are waiting for a handler slot."""
    inbox_state: State | None = None
    """The prefetched inbox state of the first message, if any."""
    is_inbox_requested: bool = False
    """Whether another lease's handler thread has started to read `inbox_state`."""
    is_suspect: bool = False
    """Whether the message is one crash away from the crash limit.

    If so, it runs in isolation so that crashes caused by other messages don't count against it.
    """
    is_counted: bool = True
    """Whether Redis counts this delivery. False while the message waits in quarantine."""
    started_at: float | None = None
    """The monotonic time at which the handler was called, or None if it hasn't been."""
    run_until: float | None = None
    """The deadline for starting more messages of the lease. Set by the first call."""
    has_succeeded: bool = False
    """Whether the last call succeeded, in which case the settlement is derived from `done`."""
    explicit_settlement: Settlement | None = None
    """An explicitly assigned settlement. Read it through `settlement`."""
    error: BaseException | None = None
    """The exception that made the last handler call fail, or that prevented the call.

    It is cleared when the lease is settled.
    """
    is_released: bool = False
    """Whether the lease was released before it started, so that it needs no settlement."""
    is_lost: bool = False
    """Whether the lease is known to be lost."""
    is_uncertain: bool = False
    """Whether the settlement was sent to Redis but the reply was lost."""

    @property
    def settlement(self) -> Settlement | None:
        """How to settle the lease, or None if undecided.

        For an acknowledgement, the settlement is built only when this property is read, instead of
        after every message.
        """
        if self.has_succeeded:
            return Settlement.ack(self.lease, self.done)
        return self.explicit_settlement

    @settlement.setter
    def settlement(self, settlement: Settlement | None) -> None:
        self.explicit_settlement = settlement
        self.has_succeeded = False

    @property
    def current_batch(self) -> list[Delivery]:
        """The deliveries for the current handler call."""
        return self.deliveries[self.done :]

    @property
    def delivery(self) -> Delivery | None:
        """The first unfinished delivery, or the last delivery if all are finished.

        This is None if the message could not be decoded.
        """
        return (
            self.deliveries[min(self.done, len(self.deliveries) - 1)] if self.deliveries else None
        )

    @property
    def acknowledged(self) -> int:
        """The number of messages that count as done even if the current handler call fails.

        For a running batch handler, this includes the acknowledged messages at the start of the
        batch. Counting stops at the first unacknowledged message.
        """
        count = self.done
        if self.handler is not None and self.handler.batch is not None:
            while count < len(self.deliveries) and self.deliveries[count].is_acknowledged:
                count += 1
        return count

    def add_timing(self, label: str, seconds: float, count: int = 1) -> None:
        """Record a handler call's duration for the history entries of the next `count` messages."""
        if self.timings is None:
            self.timings = [(label, seconds)] * count
        else:
            self.timings += [(label, seconds)] * count
