"""What is known about one message, and the actions that apply to it."""

from __future__ import annotations

import datetime
import time
from dataclasses import dataclass
from typing import Literal, NamedTuple

from groupqueue import conf
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.inspection.dead_letters import DeadLetter
from groupqueue.core.inspection.explanations import Explanation, is_halted_by_later_message
from groupqueue.core.inspection.message_finder import MessageLocation
from groupqueue.core.inspection.message_status import FINAL_OUTCOMES
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.inspection.stored_messages import Scheduled, StoredMessage, get_expiry_ms
from groupqueue.core.message_history import History
from groupqueue.core.task_results import Progress
from groupqueue.outbox.row_inspector import OutboxRow

State = Literal[
    "waiting", "running", "retrying", "halted", "scheduled", "dead", "outbox", "rejected", "kept",
    "handled", "declined", "superseded", "expired", "cancelled", "duplicate", "unknown",
]  # fmt: skip
RecordedOutcome = Literal["", "succeeded", "declined", "cancelled", "failed"]

_CANCELLABLE = ("waiting", "retrying", "halted", "scheduled", "outbox", "rejected", "kept")
_UNQUEUED_ACTIONS = {
    "scheduled": ("reschedule",),
    "outbox": ("outbox-retry", "outbox-delete"),
    "rejected": ("outbox-retry", "outbox-delete"),
}
"""The subcommands for a message that is in the schedule or the outbox, by state."""
_HEAD_ACTIONS = {
    "waiting": ("skip",),
    "running": ("release",),
    "retrying": ("retry", "skip"),
    "halted": ("retry", "edit", "skip"),
}
"""The subcommands for the first message of a group, by state."""


class Failure(NamedTuple):
    """A message's last error. Both fields are empty if there is none."""

    error: str = ""
    traceback: str = ""


class AttemptCounts(NamedTuple):
    """How often a message was delivered, and how often it failed."""

    deliveries: int
    failures: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskAttempt:
    """One run of a task. The outcome is empty while it runs, and if it was lost with its worker."""

    started_at: datetime.datetime | None = None
    ended_at: datetime.datetime | None = None
    worker: str = ""
    outcome: RecordedOutcome = ""
    exception: str = ""
    error: str = ""
    """The exception's class and message, such as "SoldOut: no seats are left"."""
    traceback: str = ""


@dataclass(slots=True, kw_only=True)
class MessageDetails:
    """A message's state, and the records that exist in that state."""

    id: str
    group: str
    state: State = "unknown"
    message: StoredMessage | None = None
    location: MessageLocation | None = None
    explanation: Explanation | None = None
    """The state of the group, or of the message's subgroup in a concurrent group."""
    scheduled: Scheduled | None = None
    dead_letter: DeadLetter | None = None
    row: OutboxRow | None = None
    history: History | None = None
    task_attempts: tuple[TaskAttempt, ...] = ()
    task_result: StoredMessage | None = None
    """A task's return value, as the payload."""
    progress: Progress | None = None
    """A task's last report. It has no text if SHOW_PAYLOADS is restricted."""
    replaced_by: str = ""
    """For a duplicate or a superseded call, the id of the task that runs in its place."""
    has_failed_result: bool = False
    """Whether a task's result has the status FAILED."""
    asked_to_stop_at: datetime.datetime | None = None
    """When a task was cancelled during a lease, unless it has ended as cancelled since."""
    is_interrupted: bool = False
    """Whether a cancelled task may have taken effect, because it didn't stop on request."""
    is_complete: bool = True
    """False if a search stopped before it found the message."""

    @property
    def head(self) -> Explanation | None:
        """The group's explanation, if this message is the head whose attempts it describes."""
        if self.explanation and self.explanation.group.head_id == self.id:
            return self.explanation
        return None

    @property
    def is_task(self) -> bool:
        """Whether the message's content was found, and is a task."""
        return self.message is not None and self.message.topic in TASK_TOPICS

    @property
    def name(self) -> str:
        """A task's dotted path, otherwise the topic. Empty if it is unknown."""
        if self.message:
            return self.message.name
        if self.history and self.history.entries:
            return self.history.entries[0].name
        return ""

    @property
    def failure(self) -> Failure:
        """The last error and its traceback."""
        if self.dead_letter:
            return Failure(self.dead_letter.error, self.dead_letter.traceback)
        if self.head and not is_halted_by_later_message(self.head.group):
            return Failure(self.head.group.last_error, self.head.traceback)
        if self.state == "declined" and self.task_attempts:
            return Failure(self.task_attempts[-1].error, self.task_attempts[-1].traceback)
        return Failure()

    @property
    def attempts(self) -> AttemptCounts | None:
        """The numbers of deliveries and failures, which only dead letters and heads have."""
        if self.dead_letter:
            return AttemptCounts(self.dead_letter.deliveries, self.dead_letter.failures)
        if self.head:
            return AttemptCounts(self.head.group.deliveries, self.head.group.failures)
        return None

    @property
    def actions(self) -> tuple[str, ...]:
        """The names of the subcommands that apply to the message."""
        actions = self._get_state_actions()
        can_be_asked_to_stop = self.is_task and self.state == "running"
        if (self.state in _CANCELLABLE or can_be_asked_to_stop) and not self.asked_to_stop_at:
            actions += ("cancel",)
        can_be_redriven = self.dead_letter and not has_expired(self.dead_letter.message)
        if self.can_run_again and not can_be_redriven:
            actions += ("run-again",)
        return actions

    @property
    def can_run_again(self) -> bool:
        """Whether the message is a finished task whose arguments are still stored."""
        if not self.is_task:
            return False
        if self.state == "unknown":  # It may have expired or been deleted without a history entry.
            return self.is_complete and self.has_failed_result
        return self.state in (*FINAL_OUTCOMES, "dead")

    def _get_state_actions(self) -> tuple[str, ...]:
        """Return the subcommands that apply, apart from `cancel` and `run-again`."""
        if self.dead_letter:
            return ("redrive", "drop")
        if self.state in _UNQUEUED_ACTIONS:
            return _UNQUEUED_ACTIONS[self.state]
        if not self.head or self.state not in _HEAD_ACTIONS:
            return ()  # The message waits behind others, or has left its group.
        if self.head.state != "parked" and not is_halted_by_later_message(self.head.group):
            return _HEAD_ACTIONS[self.state]
        if self.head.group.paused_topic:
            return ("skip",)  # A retry would only park the group again.
        # A message that is snoozed, postponed or ahead of a halt can be retried too.
        return _HEAD_ACTIONS["retrying"]


def has_expired(message: StoredMessage | GroupView) -> bool:
    """Return whether a message, or a group's head, would be dropped instead of running."""
    return get_expiry_ms(message) <= time.time() * 1000


def get_visible_result(queue: str, details: MessageDetails) -> StoredMessage | None:
    """Return a task's result, unless SHOW_PAYLOADS is restricted.

    A SHOW_PAYLOADS function can only redact payloads, so it hides the result altogether.
    """
    return details.task_result if conf.get_config(queue).show_payloads is True else None
