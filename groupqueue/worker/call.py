"""A call to a handler, and its result."""

from __future__ import annotations

import enum
import math
import os
import time
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from django.dispatch import Signal

from groupqueue.core.delivery import Delivery
from groupqueue.core.settlements import Settlement
from groupqueue.worker.leases import RUNNING, OwnedLease

if TYPE_CHECKING:
    from groupqueue.database.scope import Scope
    from groupqueue.exceptions import HandlerTimeout
    from groupqueue.handlers import Handler
    from groupqueue.outbox.inbox.queries import State

call_ended = Signal()
"""For internal use. Sent with the `call` and its `result`, before the result is settled."""
call_abandoned = Signal()
"""Like `call_ended`, for a call that timed out and made its process exit. If its message is known
to be the cause, the process that claims the message next sends this. Receivers must not block."""


class AttemptOutcome(enum.StrEnum):
    """How an attempt ended. The manual's table of outcomes describes the first six."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    TIMED_OUT = "timed out"
    SNOOZED = "snoozed"
    DECLINED = "declined"
    CANCELLED = "cancelled"
    SPLIT = "split"
    """A batch has failed, and runs again in smaller calls to find the cause."""
    PASSED_ON = "passed on"
    """This worker lacks the task, and leaves it to another one, or to the next reload."""
    INTERRUPTED = "interrupted"
    """The lease was lost, or the process is exiting."""


class AttemptCount(NamedTuple):
    """An attempt's number, as the retry policy counts it."""

    number: int
    limit: int | None = None
    """The number of the last attempt, or None if no such limit applies to the error."""


class FormattedError(NamedTuple):
    """An error's traceback. Holding the error itself would keep the handler's variables alive."""

    error_id: int
    traceback: str


class CallResult(NamedTuple):
    """How a call ended, including its commit and its middleware."""

    finished: Sequence[Delivery]
    """The messages to acknowledge. For each lease, they are a prefix of its part of the call."""
    seconds: float
    outcome: AttemptOutcome = AttemptOutcome.SUCCEEDED
    """The outcome of the first unfinished message, if there is one."""
    settlement: Settlement | None = None
    """What happens to a lease with an unfinished message, or None if all are finished."""
    error: BaseException | None = None
    attempt: AttemptCount | None = None
    """Set if the retry policy was applied to the first unfinished message."""
    is_transient: bool = False
    """Whether that policy recognises the error as transient, even if it counts the attempt."""

    @property
    def is_failure(self) -> bool:
        """Whether the call counts against its first unfinished message."""
        return self.outcome in (AttemptOutcome.FAILED, AttemptOutcome.TIMED_OUT)

    @property
    def exhausted_reason(self) -> str | None:
        """Why the message halts its group or becomes a dead letter, or None if it doesn't."""
        if self.settlement and self.settlement.outcome in ("halt", "dead", "dead_group"):
            return self.settlement.value
        return None

    @property
    def retry_seconds(self) -> float | None:
        """The delay before the next delivery, or None if there won't be one."""
        is_removed = self.outcome in (AttemptOutcome.DECLINED, AttemptOutcome.CANCELLED)
        if self.settlement is None or is_removed or self.exhausted_reason is not None:
            return None
        delay_ms = int(self.settlement.value)
        return delay_ms / 1000


class HandlerCall:
    """One call to a handler, with the next messages of one or more leases of the same queue."""

    stalled_seconds = 0.0
    """How long the process was unable to run during the call."""
    check: Callable[[], Any]
    """Raises if a transaction is open or broken. It is async if the handler is."""
    formatted_error: FormattedError | None = None
    """Saves formatting a failure's traceback again for the task's record."""
    _has_expired = False
    """Whether `check_leases` has found an expired lease."""
    _valid_until = 0.0
    """The monotonic time before which `check_leases` can't find another expired lease."""

    def __init__(
        self, handler: Handler[Any], leases: Sequence[OwnedLease], deliveries: Sequence[Delivery]
    ) -> None:
        self.handler = handler
        self.leases = leases
        self.deliveries = deliveries
        self.queue = leases[0].source.queue
        self.is_split = False
        """Whether the call repeats part of a failed cross-group batch."""
        self.admitted_at = 0.0
        """The monotonic time at which the call, or the first call of its lease, was admitted."""
        self.started_at = 0.0
        """The monotonic time at which the call began, or 0."""
        self.deadline = math.inf
        """The monotonic time at which the call times out."""
        self.thread = 0
        """The identifier of the thread that runs the handler."""
        self.timeout: HandlerTimeout | None = None
        """Set by the watchdog when the deadline passes. The call may still succeed."""
        self.is_delayed = False
        """Whether the event loop or the whole process was blocked for too long to make up for."""
        self.is_committed = False
        """Whether `once` has recorded all of the call's messages in the inbox."""
        self.awaits_commit = bool(handler.once)
        """Whether messages that the handler has acknowledged may still be rolled back."""
        self.is_abandoned = False
        """Whether the process is exiting without waiting for the result."""
        self.scope: Scope | None = None
        """The scope of the tasks that the handler has started."""
        self.queued: Iterable[HandlerCall] = ()
        """A live view of the calls that are waiting to be admitted."""
        self.inbox: State | None = None
        """The inbox state, if another call has read it in advance."""
        self.is_inbox_requested = False
        """Whether another call has begun to read the inbox state for this call."""

    @classmethod
    def of(cls, leases: Sequence[OwnedLease]) -> HandlerCall:
        """Return the first call for prepared leases that have the same handler."""
        handler = leases[0].handler
        if handler is None:
            raise RuntimeError("a lease must be prepared before its handler is called")
        return cls(handler, leases, [delivery for owned in leases for delivery in owned.deliveries])

    @property
    def is_lost(self) -> bool:
        """Whether any lease has been lost. If so, the handler may have returned early."""
        for owned in self.leases:
            if owned.is_lost:
                return True
        return self._has_expired

    @property
    def expires_at(self) -> float:
        """The earliest time at which one of the leases expires."""
        return min(owned.expires_at for owned in self.leases)

    def check_leases(self) -> None:
        """Mark the messages of expired leases as lost.

        The pulse thread normally does this. But if the process was suspended, the handler may
        resume and read `lease_lost` before that thread runs.
        """
        now = time.monotonic()
        if now < self._valid_until:
            return
        if os.getpid() != self.leases[0].source.pid:  # A forked child doesn't see renewals.
            return
        for owned in self.leases:
            if now >= owned.expires_at and owned.state is RUNNING:
                self._has_expired = True  # Even if a renewal is about to succeed.
                for delivery in owned.deliveries:
                    delivery.mark_lost()
        future_expiries = [owned.expires_at for owned in self.leases if owned.expires_at > now]
        self._valid_until = min(future_expiries, default=math.inf)

    def may_start(self, *, is_stopping: bool) -> bool:
        """Return whether the leases were valid when the call was admitted, and it should run."""
        for owned in self.leases:
            if owned.is_lost or self.admitted_at >= owned.expires_at:
                return False
        # If the parts of a failed batch were given back, they would form the same batch again.
        return self.is_split or not is_stopping

    def record_commit(self) -> None:
        """Record that the transaction of `once` has been committed."""
        self.is_committed = True

    def record_error(self) -> None:
        """Record that `once` raised an error. Before the commit, that means a rollback."""
        if not self.is_committed:
            self.close_scope()

    def close_scope(self) -> None:
        """Forbid queries and publishing in any asyncio tasks that the handler has left running."""
        if self.scope is not None:
            self.scope.is_closed = True

    def get_acknowledged(self) -> list[Delivery]:
        """Return the messages that a batch handler acknowledged, up to each group's first gap."""
        if self.handler.batch is None:
            return []
        acknowledged: list[Delivery] = []
        for owned in self.leases:
            for delivery in owned.deliveries[owned.done :]:
                if not delivery.is_acknowledged:
                    break
                acknowledged.append(delivery)
        return acknowledged

    def get_unfinished(self, finished: Sequence[Delivery]) -> list[Delivery]:
        """Return the call's messages that aren't in `finished`."""
        excluded = set(finished)
        return [delivery for delivery in self.deliveries if delivery not in excluded]
