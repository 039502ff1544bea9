"""The facts that problems are derived from."""

from __future__ import annotations

import datetime
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from groupqueue.conf import QueueConfig
from groupqueue.core.inspection.dead_letters import DeadLetter
from groupqueue.core.inspection.expired_failures import ExpiredFailure
from groupqueue.core.inspection.lateness import Expiry, FailingMessage, LateGroup
from groupqueue.core.inspection.snapshot import Snapshot, WorkerView
from groupqueue.core.inspection.trends import Minute, TopicLoad
from groupqueue.core.inspection.worker_status import is_unresponsive
from groupqueue.core.periodic_schedules import Schedule, ScheduleStatus
from groupqueue.core.server_memory import Memory
from groupqueue.handlers.base import Handler


class Wait(NamedTuple):
    """How long a group or a delayed message has been due. Waits sort by their length."""

    seconds: float
    group: str
    name: str
    message_id: str


class Outcomes(NamedTuple):
    """What a day's statistics say about a topic's last success, and its failures since then."""

    succeeded_at: datetime.datetime | None
    failures: int
    failing_seconds: float
    """The minimum time between the first and the last of those failures."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """What is known about a queue. A field is left empty if no rule could need it."""

    config: QueueConfig
    snapshot: Snapshot
    memory: Memory | None
    """The memory use of the fullest server, if known."""
    handlers: Mapping[str, Handler[Any]]
    """The handlers of late and failing work that this process knows, by topic or task."""
    schedules: Mapping[str, Schedule]
    schedule_statuses: Sequence[ScheduleStatus]
    unloaded_since: Mapping[str, datetime.datetime]
    """When each schedule that no worker has loaded was first seen."""
    groups: Sequence[LateGroup]
    """The groups that are most likely to be late, oldest first."""
    tier_arrival_rates: Mapping[int, float]
    """The new groups per second in each tier that has a long wait."""
    overdue: Sequence[Wait]
    """The delayed message that has been due the longest, if any is due."""
    minutes: Sequence[Minute]
    """The queue's recent throughput. The last minute is still in progress."""
    topics: Mapping[str, TopicLoad]
    """The recent statistics, by topic or task."""
    failing: Sequence[FailingMessage]
    """The messages that are being retried, longest first."""
    expiries: Sequence[Expiry]
    """The messages that have expired after failing, newest first."""
    expired_count: int
    """How many messages have expired in the last hour, whether or not they had failed."""
    expired_failures: Sequence[ExpiredFailure]
    """Of those that had failed, the latest of each topic or task."""
    collision_count: int
    """How many messages were dropped in the last hour for another step's dedup key."""
    outcomes: Mapping[str, Outcomes]
    """The outcomes of the topics and tasks that have failures, but no recent success."""
    dead_letters: Sequence[DeadLetter]
    """The newest dead letters, newest first, except for those that an operator skipped."""

    @property
    def live_workers(self) -> list[WorkerView]:
        """The workers that are sending heartbeats."""
        return [worker for worker in self.snapshot.workers if not is_unresponsive(worker)]

    def seconds_since(self, time: datetime.datetime | None) -> float:
        """Return the age of a timestamp by the server's clock, or 0 if there is no timestamp."""
        if time is None:
            return 0.0
        return max(0.0, (self.snapshot.taken_at - time).total_seconds())
