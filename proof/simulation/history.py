"""What has happened in a run. All times are virtual seconds, and no two events share a time."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

from proof.simulation.steps import TOPIC, WHOLE_QUEUE

NEVER = math.inf
DUE_ROUNDING_SECONDS = 0.001
"""A due time is rounded up to a whole millisecond."""


@dataclass
class Run:
    """One call of a task's function."""

    claimed_at: float
    started_at: float
    committed_at: float = NEVER
    """When its write was committed, so that the task took effect."""
    token: int = 0
    reported_at: float = NEVER
    """When its worker's settlement reached Redis."""
    has_declined: bool = False
    """Whether it has raised an expected error."""


class Send(NamedTuple):
    """A successful call that has passed a message's row to Redis."""

    read_at: float
    """When the sender had last seen the row."""
    at: float
    is_restore: bool = False


@dataclass
class Message:
    """One enqueued task."""

    name: str
    group: str
    """Empty for a task whose calls are unordered."""
    task: str
    enqueued_at: float
    transaction: float = 0.0
    """When its transaction began, which identifies that transaction."""
    behaviour: str = "ok"
    id: str = ""
    due_at: float = 0.0
    """The `run_after` of a delayed task."""
    is_rescheduled: bool = False
    """Whether an operator has tried to change that time."""
    committed_at: float = NEVER
    leased_at: float = NEVER
    """When a worker first claimed it, which may not have led to a run."""
    declined_at: float = NEVER
    """When a worker reported that it was declined, or had stopped after a cancellation."""
    superseded_at: float = NEVER
    """Only recorded for a task with `once`."""
    deleted_at: float = NEVER
    """When its row was first seen to be gone. Only recorded if the task could be repeated."""
    runs: list[Run] = field(default_factory=list)
    sends: list[Send] = field(default_factory=list)
    moved_at: dict[int, float] = field(default_factory=dict)
    """When resharding has taken it from a shard, by the id of its batch."""

    @property
    def is_once(self) -> bool:
        return self.task not in ("plain", "merge")

    @property
    def is_coalescing(self) -> bool:
        return self.task in ("merge", "merge_once", "equal")

    @property
    def effects(self) -> list[Run]:
        """The runs that have committed, in the order of their commits."""
        committed = [run for run in self.runs if run.committed_at < NEVER]
        return sorted(committed, key=lambda run: run.committed_at)

    def get_delivery_time(self, run: Run) -> float:
        """Return when a run took the message. A merge can add it to a lease after the claim."""
        return run.started_at if self.is_coalescing else run.claimed_at

    def precedes(self, other: Message) -> bool:
        """Return whether the queue must deliver this message before another."""
        if not self.group or self.group != other.group or self.is_rescheduled:
            return False
        if "abandoning" in (self.task, other.task):  # Its dead letters give up their places.
            return False
        if self.due_at:  # It joins its group when it's due.
            joined_at = max(self.due_at + DUE_ROUNDING_SECONDS, self.committed_at)
            return not other.due_at and joined_at < other.enqueued_at
        if self.transaction == other.transaction:
            return self.enqueued_at < other.enqueued_at
        return self.committed_at < other.enqueued_at


@dataclass
class Action:
    """An operator's action on messages, including its repetitions after errors."""

    kind: str
    began_at: float
    targets: list[str] = field(default_factory=list)
    """The names of the messages that the action is sure to have changed, if it succeeded."""
    group: str = ""
    """For an action that may affect any message of a group."""
    last_call_at: float = 0.0
    """When its last call ran in Redis, which can be after it has failed."""
    returned_at: float = NEVER
    """When it reported success."""
    is_refused: bool = False
    """Whether its only attempt reported that it had changed nothing."""
    is_atomic: bool = False
    """Whether it was called inside a transaction."""
    due_at: float = 0.0
    """The new time of a rescheduled message."""


@dataclass
class Control:
    """A pause, a stop or a rate limit, or its removal."""

    subject: str
    is_set: bool
    began_at: float
    returned_at: float = NEVER
    saved_at: float = NEVER
    """When the database's mirror first showed it."""
    replaced_at: float = NEVER
    """When the next action on its subject began, or the plan ended."""
    restored_at: list[float] = field(default_factory=list)
    """The times at which a call has put it back into Redis."""
    is_final: bool = False
    """Whether it was still in force when the plan ended."""
    settled_at: float = NEVER
    """When Redis was first seen to agree with it, after the last fault."""
    lacks_token: bool = False
    """For a removal, whether the queue had neither a shard layout nor any mirror token."""
    mark: str = ""
    """A part of its value that tells it from the earlier controls of its subject."""

    def blocks(self, message: Message) -> bool:
        """Return whether the control keeps a message from being claimed."""
        subjects = (WHOLE_QUEUE, message.group, TOPIC if message.task == "once" else "")
        return self.is_set and self.subject in subjects


class Loss(NamedTuple):
    """A shard's return to an earlier state."""

    at: float
    back_to: float | None = None
    """The time of that state, or None if the shard was emptied."""
    until: float = 0.0
    """For a split brain, when it ended. Until then, each primary missed the other's writes."""

    @property
    def ended_at(self) -> float:
        return max(self.at, self.until)


class Disturbance(NamedTuple):
    """A period in which a fault may have kept a relay from working."""

    began_at: float
    ended_at: float


@dataclass
class History:
    """The input of the checker."""

    messages: dict[str, Message] = field(default_factory=dict)
    actions: list[Action] = field(default_factory=list)
    controls: list[Control] = field(default_factory=list)
    losses: list[Loss] = field(default_factory=list)
    disturbances: list[Disturbance] = field(default_factory=list)
    loss_detected_at: list[float] = field(default_factory=list)
    """The times at which a worker has reported a loss."""
    hook_failed_at: list[float] = field(default_factory=list)
    """The times at which Django has logged the error of an `on_commit()` function."""
    is_durable: bool = True
    """Whether all processes have DURABLE. The others delete a row as soon as it has been sent."""
    retention: float = NEVER
    """INBOX_RETENTION."""
    ended_at: float = 0.0
    """When the plan's last step had been played."""
    repaired_at: float = NEVER
    """When the operator began to resume all groups and to redrive all dead letters."""
    dead_letter_reasons: set[str] = field(default_factory=set)
    """The reasons of the dead letters that the operator has found."""
    inconsistencies: list[str] = field(default_factory=list)
    """What the auditor has found in the stores."""
    audit_exemptions: set[str] = field(default_factory=set)
    """The names of the exemptions that have applied in audits."""
    rewound_seconds: float = 0.0
    """How far the clock of Redis has been set back."""
    leftovers: list[str] = field(default_factory=list)
    """What remained in the database or in Redis, although the queue had time to drain."""
    errors: list[str] = field(default_factory=list)
    """The tracebacks of exceptions that no fault explains."""

    @property
    def calm_since(self) -> float:
        """When the last fault ended."""
        return max((period.ended_at for period in self.disturbances), default=0.0)

    def must_survive(self, control: Control) -> bool:
        """Return whether a control has been saved, or no loss can have kept it from being saved."""
        is_undisturbed = all(loss.ended_at < control.began_at for loss in self.losses)
        return control.saved_at < NEVER or (control.returned_at < NEVER and is_undisturbed)
