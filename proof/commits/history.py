"""What the end-to-end test records about a run, as input for its checks and exemptions."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

from proof.commits.evidence import Evidence
from proof.exemptions import Exemption

Defect = Literal["", "reject", "crash", "hang", "hold_gil", "hang_once", "withdrawn", "declined"]
Order = Literal["fifo", "eta", "delay", "none"]
"""How a message is ordered in its group: by publish order, timestamp or delay, or not at all."""


class Publication(NamedTuple):
    """A message whose publishing transaction was committed."""

    number: int
    """A sequence number that reflects the publish order within a group."""
    kind: str
    group: str
    message_id: str
    transaction: int
    once: bool
    order: Order
    delay: float
    due_at: float
    """The time just before the publish call, plus the delay."""
    coalesces: bool = False
    """Whether this message can be superseded by a directly following one of the same kind."""
    defect: Defect = ""
    parent: int = 0
    """The number of the message whose `once` handler published this one, if any."""

    def __str__(self) -> str:
        return f"{self.kind} {self.number} ({self.message_id}) of {self.group}"


class Effect(NamedTuple):
    """A row that a handler wrote and committed."""

    number: int
    at: float
    token: int = 0
    is_complete: bool = True


class Verdict(NamedTuple):
    """A message was dead-lettered, or halted its group."""

    message_id: str
    reason: str
    at: float
    is_halt: bool = False


class Redrive(NamedTuple):
    """A period in which an operator may have returned dead letters to a group."""

    group: str
    start: float
    end: float


class Withdrawal(NamedTuple):
    """A call that purged, skipped or cancelled a message and reported success."""

    message_id: str
    start: float
    end: float
    is_task: bool = False
    """Whether the call was `tasks.cancel()`."""


class Change(NamedTuple):
    """A call that edited or rescheduled a message and reported success."""

    message_id: str
    start: float
    end: float
    due_at: float = 0.0
    """The time to which the message was postponed, if it was."""


class Hold(NamedTuple):
    """A period in which a pause or a stop had been copied to the database, and wasn't lifted."""

    control: Literal["pause", "stop"]
    message_ids: Sequence[str]
    """The affected messages that had been kept at the start."""
    requested_at: float
    start: float
    end: float
    seen_at: float = math.inf
    """When Redis was first seen to have the control, from the start on."""


class Cancel(NamedTuple):
    """A call to `cancel()` for a message whose publish had returned."""

    message_id: str
    outcome: str
    """Either "True", "False" or an exception."""
    at: float
    """When the call returned."""
    due_at: float


class RateObservation(NamedTuple):
    """Redis had the rate limits of these groups at some time in a period."""

    groups: Collection[str]
    start: float
    end: float


class History:
    """The data collected from a completed run, used as input for the checks.

    Args:
        publications: The committed messages.
        effects: The rows written by handlers, in insertion order.
        dead_lettered: When each message was first about to be deliberately rejected or skipped.
        halted: Ids of messages that deliberately halted their group.
        verdicts: The dead letters and halts that workers signalled or the operator found.
        redrives: The attempts to redrive, whether or not they reported success.
        evidence: The handler calls and injected faults.
        failed_tasks: When each `once` task was reported as FAILED although it had committed.
        overruns: The number, pid and time of each message that ran on long after its timeout.
        unprotected: Periods in which calls ended whose inbox records may have been pruned before a
            failover brought their messages back. That takes a stall during the failover.
        rolled_back: All periods whose writes were rolled back by a failover or a snapshot.
        losses: The periods in which Redis lost data, other than by an ordinary failover.
        rate_observations: The observations of rate limits, in chronological order.
        kept_at: When each rate-limited message was first known to be kept.
        holds: The pauses and stops that must survive a loss.
        cancels: The calls of the processes that cancel concurrently.
        restores: The description and time of each restore.
        calm_until: When the first fault began.
        withdrawals: The successful calls that withdrew a message.
        changes: The successful calls that edited or rescheduled a message.
        unchanged: The id and time of each observation of a message's original payload or due time.
        is_durable: Whether the queue has the DURABLE setting.
    """

    def __init__(
        self,
        publications: Iterable[Publication],
        effects: Sequence[Effect],
        *,
        dead_lettered: Mapping[str, float] | None = None,
        halted: Collection[str] = (),
        verdicts: Sequence[Verdict] = (),
        redrives: Sequence[Redrive] = (),
        evidence: Evidence | None = None,
        failed_tasks: Mapping[str, float] | None = None,
        overruns: Sequence[tuple[int, int, float]] = (),
        unprotected: Sequence[tuple[float, float]] = (),
        rolled_back: Sequence[tuple[float, float]] = (),
        losses: Sequence[tuple[float, float]] = (),
        rate_observations: Sequence[RateObservation] = (),
        kept_at: Mapping[str, float] | None = None,
        holds: Sequence[Hold] = (),
        cancels: Sequence[Cancel] = (),
        restores: Sequence[tuple[str, float]] = (),
        calm_until: float = 0.0,
        withdrawals: Sequence[Withdrawal] = (),
        changes: Sequence[Change] = (),
        unchanged: Sequence[tuple[str, float]] = (),
        is_durable: bool = False,
    ) -> None:
        self.publications = {message.number: message for message in sorted(publications)}
        self.effects = effects
        self.by_id = {message.message_id: message for message in self.publications.values()}
        self.deliberately_dead = dead_lettered or {}
        self.halted = halted
        self.verdicts = verdicts
        self.redrives = redrives
        self.evidence = evidence or Evidence()
        self.dead_since = dict(self.deliberately_dead)
        """The earliest time at which each dead-lettered message may have left its group."""
        for message_id, reason, at, is_halt in verdicts:
            if not is_halt:  # A verdict is only recorded after the group has continued.
                since = self.evidence.find_last_start(message_id, reason, at)
                self.dead_since[message_id] = min(since, self.dead_since.get(message_id, since))
        self.failed_tasks = failed_tasks or {}
        self.overruns = overruns
        self.unprotected = unprotected
        self.rolled_back = rolled_back
        self.losses = losses
        self.rate_observations = rate_observations
        self.kept_at = kept_at or {}
        self.holds = holds
        self.cancels = cancels
        self.restores = restores
        self.calm_until = calm_until
        self.withdrawals = withdrawals
        self.changes = changes
        self.unchanged = unchanged
        self.is_durable = is_durable
        self.exempted = Counter[Exemption]()
        """How many violations each exemption has excused in the last `find_violations`."""
        self.handled: dict[Publication, list[Effect]] = {}
        """The rows written for each message, ordered by when the message was first handled."""
        for effect in effects:
            if message := self.publications.get(effect.number):
                self.handled.setdefault(message, []).append(effect)
