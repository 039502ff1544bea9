"""What a worker process knows of a lease from its claim to its settlement."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from groupqueue.conf import QueueConfig
from groupqueue.core.calls import Settlement
from groupqueue.core.delivery import Delivery
from groupqueue.core.messages import Lease
from groupqueue.handlers import Handler
from groupqueue.worker.metrics import HandlerMetrics


def always_false() -> bool:
    """Say no: this is not to end early."""
    return False


@dataclass(slots=True, eq=False)
class InFlight:
    """A lease in this process, from its claim to its settlement."""

    queue: QueueConfig
    lease: Lease
    expires_at: float
    """When the lease ends, on this process's monotonic clock, if it is not renewed."""
    renewed_at: float
    handles_all: bool = False
    """Whether all messages of the lease may be handled, call after call, before it is
    settled; else what one call takes."""
    is_stopping: Callable[[], bool] = always_false
    """Says whether no further message of the lease is to be begun."""
    metrics: HandlerMetrics = field(default_factory=HandlerMetrics)
    """Where is noted what handlers do for this queue."""
    shard: int = 0
    """Where the lease is; its token says nothing in another shard."""
    pid: int = field(default_factory=os.getpid)
    """The process that holds the lease, as opposed to one that a handler has forked."""
    handler: Handler[Any] | None = None
    deliveries: list[Delivery] = field(default_factory=list)
    """What handlers were called with under this lease, or are about to be, from its head on."""
    done: int = 0
    """How many of them are finished."""
    is_suspect: bool = False
    """Whether one more crash would exhaust the message: it is handled with nothing beside
    it, so that no message is blamed for another's doing."""
    is_counted: bool = True
    """Whether the server counts this delivery: a suspect that waits must not be blamed for
    the death of its process."""
    started_at: float | None = None
    """When its handler was called, monotonic; None before."""
    run_until: float | None = None
    """When no further message of the lease is to be begun; None before the first."""
    has_gone_well: bool = False
    """Whether the call that has ended went well, so that the settlement follows from `done`."""
    other_settlement: Settlement | None = None
    """What was settled in any other way; read `settlement`."""
    error: BaseException | None = None
    """What the last call raised, or what made a call impossible; until the lease is settled."""
    is_handed_back: bool = False
    """Whether it was settled, not begun, while the pump was busy; see worker.dispatch.prefetch."""
    is_lost: bool = False
    """Whether the lease is known to be gone."""
    is_uncertain: bool = False
    """Whether a turn that carried its settlement lost its reply."""

    @property
    def settlement(self) -> Settlement | None:
        """How the lease is to end; None while that is not known. Made when it is read: of a
        lease of several messages, that is after the last one."""
        if self.has_gone_well:
            return Settlement.ack(self.lease, self.done)
        return self.other_settlement

    @settlement.setter
    def settlement(self, settlement: Settlement | None) -> None:
        self.other_settlement = settlement
        self.has_gone_well = False

    @property
    def current_batch(self) -> list[Delivery]:
        """What the handler is called with."""
        return self.deliveries[self.done :]

    @property
    def delivery(self) -> Delivery | None:
        """The first at hand, or the last that was; None when the message is none."""
        return (
            self.deliveries[min(self.done, len(self.deliveries) - 1)] if self.deliveries else None
        )

    @property
    def acknowledged(self) -> int:
        """How many of the lease are done whatever its handler comes to: the finished ones,
        and those that a running batch handler has acknowledged from its first one on."""
        count = self.done
        if self.handler is not None and self.handler.batch is not None:
            while count < len(self.deliveries) and self.deliveries[count].is_acknowledged:
                count += 1
        return count
