"""The leases that a worker process holds, and their states.

docs/internals/architecture.md has a diagram of the states.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from groupqueue.conf import QueueConfig
from groupqueue.core.delivery import Delivery
from groupqueue.core.messages import Lease
from groupqueue.core.settlements import Settlement
from groupqueue.core.validators import to_milliseconds
from groupqueue.handlers import Handler
from groupqueue.worker.handler_metrics import HandlerMetrics


class State(enum.IntEnum):
    """The state of a lease. Losing the lease isn't a state, since it can happen in any of them."""

    CLAIMED = 0
    PREPARING = 1
    """Its messages are being decoded and validated, or its task is being imported."""
    WAITING = 2
    """The planner holds it, for example to fill a batch."""
    QUEUED = 3
    """Its call will be admitted once fewer than --concurrency calls are running."""
    RUNNING = 4
    FINISHED = 5
    """It has a settlement that Redis hasn't confirmed yet."""
    SETTLED = 6


# Looking up an enum member is too slow for the hot path.
CLAIMED, PREPARING, WAITING, QUEUED, RUNNING, FINISHED, SETTLED = State

TRANSITIONS = {
    CLAIMED: {PREPARING, FINISHED},
    PREPARING: {PREPARING, WAITING, RUNNING, FINISHED},
    WAITING: {PREPARING, QUEUED, FINISHED, SETTLED},
    QUEUED: {RUNNING, FINISHED},
    RUNNING: {PREPARING, WAITING, FINISHED},
    FINISHED: {SETTLED},
    SETTLED: set(),
}


@dataclass(slots=True, eq=False)
class Source:
    """A shard from which leases are claimed. Fencing tokens are only valid on their own shard."""

    queue: QueueConfig
    shard: int
    visibility_seconds: float
    metrics: HandlerMetrics = field(default_factory=HandlerMetrics)
    queue_index: int = 0
    """The position of the queue in the worker's options."""
    max_batch: int | None = None
    """The --batch option. If it is set, a lease's messages are handled in consecutive calls."""
    is_isolated: bool = False
    """Whether this is the isolation process, which only claims quarantined messages."""
    reloads: bool = False
    """Whether a call that needs other code waits for --reload, instead of using attempts."""
    last_token: int = 0
    """The highest token received."""
    paused_topics: Sequence[str] = ()
    """The topics and task names that were paused at the last claim."""
    finished: list[OwnedLease] = field(default_factory=list)
    """The leases to settle, oldest first."""
    next_error_log_at: dict[str, float] = field(default_factory=dict)
    """By label, the monotonic time from which `keeps_failing` may be logged again."""
    pid: int = field(default_factory=os.getpid)
    """The process that holds the leases. A handler may return in a forked one."""

    @property
    def visibility_ms(self) -> int:
        """The duration of a lease in milliseconds."""
        return to_milliseconds(self.visibility_seconds, "visibility", positive=True)

    @property
    def prefix(self) -> str:
        """The shard's key prefix."""
        return self.queue.shards.prefix(self.shard)


@dataclass(slots=True, eq=False)
class OwnedLease:
    """A lease that this process owns.

    Preparing a lease sets `lease`, `handler`, `batch_size`, `deliveries` and the `superseded_`
    fields. Only the table changes the other fields.
    """

    source: Source
    lease: Lease
    place: bytes
    """The group's position in the ready set before the claim."""
    expires_at: float
    """The monotonic time at which the lease expires unless it is renewed."""
    claim_size: int
    """The number of messages that the claim requested."""
    offset: int
    """The offset of the lease's entry on the scoreboard."""
    deliveries: list[Delivery]
    """The messages that have been decoded so far, in order."""
    was_preferred: bool = False
    """Whether the group was claimed for its priority, rather than for its waiting time."""
    is_last_message: bool = False
    """Whether the claim's reply said that the group had no message behind its head."""
    state: State = CLAIMED
    was_interrupted: bool = False
    """Whether a shutdown or another call's timeout ended an earlier run of the first message."""
    waited_ms: int = 0
    """If the claim used a turn, how long the first message has waited for all of its turns."""
    is_lost: bool = False
    """Whether the lease may have ended in Redis, so that another worker may hold the group."""
    handler: Handler[Any] | None = None
    batch_size: int = 1
    """The maximum number of messages to pass to the handler in one call."""
    superseded_ids: tuple[str, ...] = ()
    """The messages that coalescing has removed, if `once` has to record them."""
    superseded_failure_ms: int = 0
    """When the messages that coalescing has removed began to fail, or 0."""
    started: int = 0
    """The number of messages that have been passed to a handler."""
    done: int = 0
    """The number of finished messages."""
    timings: list[tuple[str, float]] | None = None
    """With HISTORY, the handler's label and duration for each finished or failed message."""
    settlement: Settlement | None = None
    """The outcome to send to Redis. It is set when the lease becomes FINISHED."""
    error: BaseException | None = None
    """The exception that caused the settlement, kept until its signals have been sent."""

    @property
    def used_turn(self) -> bool:
        """Whether this is the retry of a slow failure. Its claim always reports a waiting time."""
        return self.waited_ms > 0

    @property
    def delivery(self) -> Delivery | None:
        """The first unfinished message or else the last one, or None if none could be decoded."""
        deliveries = self.deliveries
        if not deliveries:
            return None
        return deliveries[min(self.done, len(deliveries) - 1)]

    def move(self, state: State) -> None:
        """Change the state, or raise RuntimeError if the transition isn't allowed."""
        if state not in TRANSITIONS[self.state]:
            raise RuntimeError(f"a lease can't go from {self.state.name} to {state.name}")
        self.state = state
