"""A handler call as seen by middleware."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

if TYPE_CHECKING:
    from groupqueue.core.delivery import Delivery
    from groupqueue.handlers.base import Handler

CallOutcome = Literal["handled", "retried", "snoozed", "exhausted", "cancelled", "declined"]


@dataclass(slots=True, eq=False, kw_only=True)
class Call:
    """A handler call, as seen by middleware. The result fields are set when the handler exits."""

    handler: Handler[Any]
    """The handler being called."""
    deliveries: Sequence[Delivery]
    """The deliveries passed to the handler. Only a batch has more than one."""
    outcome: CallOutcome | None = None
    """How the call ended, or None if the handler is still running or was interrupted."""
    done: int = 0
    """The number of completed deliveries. After a failure, only acknowledged deliveries count."""
    error: BaseException | None = None
    """The exception from the handler or required middleware, including Retry, Reject and Snooze."""
    retry_seconds: float | None = None
    """The delay before the next delivery, if the message was retried or snoozed."""
    reason: str = ""
    """The reason why the message won't be retried, such as "max_attempts"."""

    @property
    def delivery(self) -> Delivery:
        """The delivery that the call's outcome applies to.

        In a batch, this is the first delivery that hasn't finished.
        """
        return self.deliveries[min(self.done, len(self.deliveries) - 1)]
