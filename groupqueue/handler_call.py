"""The description of a handler call that middleware receives."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

if TYPE_CHECKING:
    from groupqueue.core.delivery import Delivery
    from groupqueue.handlers import Handler

CallOutcome = Literal["handled", "retried", "snoozed", "exhausted"]


@dataclass(slots=True, eq=False, kw_only=True)
class Call:
    """One call of a handler. What follows `deliveries` is known once the handler has ended."""

    handler: Handler[Any]
    deliveries: Sequence[Delivery]
    """What the handler gets: one delivery, or those of a batch."""
    outcome: CallOutcome | None = None
    """How the call ended; None while the handler runs, and when it was broken off."""
    done: int = 0
    """How many of the deliveries are finished: with success all, else those acknowledged."""
    error: BaseException | None = None
    """What the handler or a required middleware raised; Retry, Reject and Snooze as well."""
    retry_seconds: float | None = None
    """The wait before the message comes again, if it was retried or snoozed."""
    reason: str = ""
    """Why the message is exhausted, a word such as "max_attempts"."""

    @property
    def delivery(self) -> Delivery:
        """The one that the outcome is about: of a batch, the first that is not finished."""
        return self.deliveries[min(self.done, len(self.deliveries) - 1)]
