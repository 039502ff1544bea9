"""In-memory state of the reference model.

Due times are either in the past or days ahead, so the model doesn't depend on a clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from groupqueue.core.messages import Envelope, EnvelopeOptions, Lease

# Delays are whole days, so tests still pass if the machine stalls for minutes between steps.
DAY_MS = 86_400_000
FUTURE = f"+{DAY_MS}"
PAST = "1"
TOLERANCE_MS = 3_600_000
"""Tolerance for comparing timestamps."""
TASK_RESULT = b"settled-result"
"""The return value of the tasks whose results travel with a settlement."""

# Groups are ordered by the step in which they became due. These values sort before every step:
# groups published with arrival="front", then groups whose due time was moved into the past.
FRONT, OVERDUE = -2, -1


@dataclass
class Message:
    """A message and its publish options."""

    id: str
    group: str
    body: bytes
    tier: int = 0
    due: str = ""
    hold: bool = False
    dedup_key: str = ""
    by_key: bool = False
    """Whether deduplication ignores the content."""
    expires: Literal["", "later", "passed"] = ""
    width: int | None = None
    is_due: bool = False
    """Whether a scheduled or held message has reached its due time."""

    @property
    def is_delayed(self) -> bool:
        """Whether the message was published with a future due time."""
        return self.due == FUTURE

    @property
    def digest(self) -> str:
        """The content digest used for deduplication."""
        return f"{self.group}/{self.body.decode()}"

    def to_envelope(self) -> Envelope:
        """Return the envelope to publish."""
        requested = (self.due, self.dedup_key, self.expires, self.width)
        if requested == ("", "", "", None):
            return Envelope(self.id, self.group, self.tier, self.body)
        expires_ms = {"": None, "later": DAY_MS, "passed": 0}[self.expires]
        options = EnvelopeOptions(expires_ms, self.due, self.hold)
        if self.width:
            options = options._replace(width=self.width)
        if self.dedup_key:
            digest = f"*{self.digest}" if self.by_key else self.digest
            options = options._replace(dedup_key=self.dedup_key, dedup_ms=DAY_MS, digest=digest)
        return Envelope(self.id, self.group, self.tier, self.body, options)


@dataclass
class ActiveLease:
    """An active lease."""

    token: int
    worker: str
    size: int
    """Number of leased messages."""
    visibility_ms: int
    """Lease duration, measured from the claim or the last renewal."""
    due_step: int
    """The group's place in line before the claim."""
    claim_step: int


@dataclass
class Group:
    """A non-empty group, or a subgroup that holds one message of a concurrent group."""

    key: str
    name: str
    tier: int
    messages: list[Message]
    due_step: int
    is_parked: bool = False
    is_throttled: bool = False
    """Whether the group is parked by a rate limit."""
    lease: ActiveLease | None = None
    has_slot: bool = False
    """Whether a subgroup occupies one of its parent's concurrency slots."""
    deliveries: int = 0
    failures: int = 0
    error: str | None = None
    unhandled: str | None = None
    """The topic of the first message, if no worker had a handler for it."""
    is_snoozed: bool = False
    unhandled_since: int = 0
    has_corrupt_counter: bool = False
    """Whether `attempts` has an entry that isn't a number, and so counts as 0."""

    @property
    def head(self) -> Message:
        """The next message to deliver."""
        return self.messages[0]

    @property
    def is_subgroup(self) -> bool:
        """Whether this is a subgroup of a concurrent group."""
        return self.key != self.name

    def decrement_deliveries(self) -> None:
        """Remove the latest delivery from the first message's delivery count."""
        self.deliveries = max(0, self.deliveries - 1)

    def reset_head_state(self) -> None:
        """Clear the first message's counters and last error."""
        self.has_corrupt_counter = False
        self.deliveries, self.failures, self.error = 0, 0, None
        self.unhandled, self.is_snoozed = None, False


class Evidence(NamedTuple):
    """The contents of `blame:<group>`."""

    id: str
    token: int
    stage: str
    ending: str = "unknown"

    def __str__(self) -> str:
        return f"{self.id} {self.token} {self.stage}/{self.ending}/0"


@dataclass
class Suspension:
    """The state of a group that is paused by an operator, halted by a failure, or both."""

    is_paused: bool = False
    halted: str | None = None


@dataclass
class GroupFailure:
    """Messages waiting to be dead-lettered because the first message in their group failed."""

    ids: list[str]
    head_id: str


@dataclass
class DeadLetter:
    """A dead-lettered message."""

    message: Message
    group: str
    tier: int
    reason: str
    error: str
    deliveries: int
    failures: int
    width: int | None
    order: int
    """Sorts messages by when they were first dead-lettered."""
    entry: str = ""
    """Stream entry id, assigned by the server."""
    age_days: int = 0


def get_subgroup_key(name: str, message_id: str) -> str:
    """Return the key of the subgroup that holds a message."""
    return f"{name}\udcff{message_id}"


def get_lease_key(lease: Lease) -> str:
    """Return the key of the leased group or subgroup."""
    return get_subgroup_key(lease.group, lease.lane) if lease.lane else lease.group


@dataclass
class State:
    """The observable state of a queue."""

    step: int = 0
    max_promoted: int = 1000
    """Maximum number of scheduled messages promoted per call."""
    max_trimmed: int = 500
    """Maximum number of excess dead letters deleted per call."""
    groups: dict[str, Group] = field(default_factory=dict)
    scheduled: dict[str, Message] = field(default_factory=dict)
    held_messages: dict[str, Message] = field(default_factory=dict)
    """Messages published with `hold`, which block their group until they are due."""
    due_times: dict[str, float] = field(default_factory=dict)
    """Due times of scheduled and held messages, read from the server."""
    suspensions: dict[str, Suspension] = field(default_factory=dict)
    widths: dict[str, int] = field(default_factory=dict)
    failed_groups: dict[str, GroupFailure] = field(default_factory=dict)
    orders: dict[str, int] = field(default_factory=dict)
    """The `DeadLetter.order` of each message whose last redrive was to the front."""
    batches: dict[str, int] = field(default_factory=dict)
    """Size of each group's unsettled batch. After a crash, the negated number of messages
    still to be leased individually."""
    evidence: dict[str, Evidence] = field(default_factory=dict)
    results: dict[str, int] = field(default_factory=dict)
    """The latest token under which a settlement stored each task's result."""
    dedup: dict[str, tuple[str, str]] = field(default_factory=dict)
    dead: list[DeadLetter] = field(default_factory=list)
    removed_ids: set[str] = field(default_factory=set)
    has_succeeded: dict[str, bool] = field(default_factory=dict)
    """Whether each of `results` is a success rather than an expected error."""
    cancelled_tasks: set[str] = field(default_factory=set)
    """The tasks that `cancel_message` has removed or asked to stop. None is ever claimed again."""
    prevented_tasks: set[str] = field(default_factory=set)
    """The cancelled tasks that were removed or stopped on request, which frees their dedup keys."""
    published: dict[str, int] = field(default_factory=dict)
    """Publish times, read from the server."""
    start_ms: float = 0
    """Lower bound for publish times."""
    rates: dict[str, int | None] = field(default_factory=dict)
    """Rate limit overrides as burst sizes (None for no limit). The rate is one message a day."""
    default_bursts: tuple[int | None, int | None] = (None, None)
    """Configured burst sizes of the queue and group rate limits."""
    rate_usage: dict[str, int] = field(default_factory=dict)
    is_stopped: bool = False
    last_token: int = 0
    workers: dict[str, dict[str, str]] = field(default_factory=dict)
    """Status fields of each registered worker; empty if the worker has timed out."""
    version: int | None = None
    """Schema version set by the first worker."""
    counts: Counter[str] = field(default_factory=Counter)
    """Expected contents of the `stats` hash."""

    def get_subgroups(self, name: str) -> list[Group]:
        """Return the subgroups of a concurrent group."""
        return [group for group in self.groups.values() if group.name == name and group.is_subgroup]

    def with_subgroups(self, name: str) -> Iterator[Group]:
        """Yield a group and its subgroups."""
        if name in self.groups:
            yield self.groups[name]
        yield from self.get_subgroups(name)

    def depth(self, name: str) -> int:
        """Return the number of messages in a group and its subgroups."""
        return sum(len(group.messages) for group in self.with_subgroups(name))

    def get_leased_group(self, lease: Lease) -> Group | None:
        """Return the leased group, or None if the lease is stale."""
        group = self.groups.get(get_lease_key(lease))
        return group if group and group.lease and group.lease.token == lease.token else None

    def is_held(self, message: Message) -> bool:
        """Return whether a message was published with `hold` and isn't due yet."""
        return message.id in self.held_messages and not message.is_due

    def is_blocked_by_head(self, group: Group) -> bool:
        """Return whether the group's first message was published with `hold` and isn't due yet.

        Such a message doesn't block a group that is being dead-lettered.
        """
        return self.is_held(group.head) and group.key not in self.failed_groups

    def all_ids(self) -> set[str]:
        """Return the ids of all queued, scheduled and dead-lettered messages."""
        waiting = {message.id for group in self.groups.values() for message in group.messages}
        return waiting | set(self.scheduled) | {dead_letter.message.id for dead_letter in self.dead}

    def get_burst(self, name: str, default: int | None) -> int | None:
        """Return a group's burst size, or None if it has no rate limit."""
        return self.rates.get(name, default)

    def get_allowance(self, name: str, default: int | None) -> int:
        """Return the number of deliveries that the rate limit currently allows."""
        burst = self.get_burst(name, default)
        return 10**9 if burst is None else max(0, burst - self.rate_usage.get(name, 0))

    def consume_rate(self, name: str, default: int | None, count: int) -> None:
        """Count deliveries against the rate limit."""
        if self.get_burst(name, default) is not None:
            self.rate_usage[name] = self.rate_usage.get(name, 0) + count

    def refund_rates(self, name: str, count: int) -> None:
        """Return deliveries to the rate limits of the queue and a group."""
        for limited, default in zip(("", name), self.default_bursts, strict=True):
            if burst := self.get_burst(limited, default):
                usage = min(burst, self.rate_usage.pop(limited, 0)) - count
                if usage > 0:
                    self.rate_usage[limited] = usage
