"""What does the model know of a queue? Messages, groups, leases, holds, letters, and all of them.

Moments are either past or far away, so that nothing here depends on a clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal

from groupqueue.core.messages import Envelope, EnvelopeOptions, Lease

# What is far away stays so, and what is about to come in a minute may have come: a machine may
# stand still between two steps, for minutes in all, and no step depends on it. See `SLACK_MS`.
DAY_MS = 86_400_000
FAR = f"+{DAY_MS}"
PAST = "1"
SLACK_MS = 3_600_000
"""By how much a moment may differ from what is expected: moments are days apart."""

# Since when groups are due: of earlier steps before later ones, and before all steps those at
# the front and those whose moment was moved into the past.
AT_THE_FRONT, LONG_AGO = -2, -1


@dataclass
class Message:
    """One message, and what was asked for it."""

    id: str
    group: str
    body: bytes
    tier: int = 0
    due: str = ""
    hold: bool = False
    dedup_key: str = ""
    by_key: bool = False
    """Whether its key alone makes it a duplicate."""
    expires: Literal["", "later", "passed"] = ""
    width: int | None = None
    has_come: bool = False
    """Said of a scheduled or held one: its moment has passed."""

    @property
    def is_for_later(self) -> bool:
        """Whether it was published for a moment that is far away."""
        return self.due == FAR

    @property
    def digest(self) -> str:
        """What stands for its content."""
        return f"{self.group}/{self.body.decode()}"

    def envelope(self) -> Envelope:
        """Return it ready to be sent."""
        asked = (self.due, self.dedup_key, self.expires, self.width)
        if asked == ("", "", "", None):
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
class InFlight:
    """A lease that holds."""

    token: int
    worker: str
    together: int
    """How many messages it has."""
    visibility_ms: int
    """How long it lasts from when it was given, or last renewed."""
    is_counted: bool = True
    """Whether its worker has not said that the message is not being handled yet."""


@dataclass
class Group:
    """A group that has messages; a started message of a wide one is a group of its own."""

    key: str
    name: str
    tier: int
    messages: list[Message]
    since: int
    is_parked: bool = False
    is_put_off: bool = False
    """Whether it is a rate that parks it."""
    lease: InFlight | None = None
    has_lane: bool = False
    """Of a started message: whether it is in flight."""
    deliveries: int = 0
    failures: int = 0
    error: str | None = None
    unhandled: str | None = None
    """The topic of the head that no worker had a handler for."""
    unhandled_since: int = 0

    @property
    def head(self) -> Message:
        """The only message that can be handed out."""
        return self.messages[0]

    @property
    def is_started(self) -> bool:
        """Whether it is a started message of a wide group."""
        return self.key != self.name

    def uncount(self) -> None:
        """Take the last delivery of the head back."""
        self.deliveries = max(0, self.deliveries - 1)

    def forget_head(self) -> None:
        """Let the next delivery be the head's first."""
        self.deliveries, self.failures, self.error = 0, 0, None
        self.unhandled = None


@dataclass
class Hold:
    """Why a group is held: by an operator, or by the failure of its head, or both."""

    is_paused: bool = False
    halted: str | None = None


@dataclass
class Doom:
    """What is to be set aside with a head that was given up, and which that was."""

    ids: list[str]
    behind: str


@dataclass
class Letter:
    """A message set aside."""

    message: Message
    group: str
    tier: int
    reason: str
    error: str
    deliveries: int
    failures: int
    width: int | None
    entry: str = ""
    """Only the server knows it."""
    days: int = 0
    """How old it is."""


def started_key(name: str, identifier: str) -> str:
    """Return the name of the group that a started message of a wide group is."""
    return f"{name}\udcff{identifier}"


def key_of(lease: Lease) -> str:
    """Return the name of the group that a lease holds."""
    return started_key(lease.group, lease.lane) if lease.lane else lease.group


@dataclass
class State:
    """A queue, as far as it matters."""

    step: int = 0
    most_promoted: int = 1000
    """Messages that join their groups per call."""
    most_trimmed: int = 500
    """Dead letters that are thrown away per call as too many."""
    groups: dict[str, Group] = field(default_factory=dict)
    scheduled: dict[str, Message] = field(default_factory=dict)
    holding: dict[str, Message] = field(default_factory=dict)
    """Messages in their places that were published to hold their groups."""
    moments: dict[str, float] = field(default_factory=dict)
    """When messages of either kind are due; the server's clock decides."""
    holds: dict[str, Hold] = field(default_factory=dict)
    widths: dict[str, int] = field(default_factory=dict)
    doomed: dict[str, Doom] = field(default_factory=dict)
    together: dict[str, int] = field(default_factory=dict)
    """How many messages of a group were leased together, and no settlement told of; once they
    go alone, how many still have to, negative."""
    dedup: dict[str, tuple[str, str]] = field(default_factory=dict)
    dead: list[Letter] = field(default_factory=list)
    gone: set[str] = field(default_factory=set)
    published: dict[str, int] = field(default_factory=dict)
    """When messages were published; the server's clock decides."""
    began_ms: float = 0
    """Before that none was."""
    rates: dict[str, int | None] = field(default_factory=dict)
    """What operators say: so many at once and then one a day, or None for any number."""
    used: dict[str, int] = field(default_factory=dict)
    is_stopped: bool = False
    last_token: int = 0
    workers: dict[str, dict[str, str]] = field(default_factory=dict)
    """What the workers that have not left say of themselves; of a silent one, nothing."""
    version: int | None = None
    """Which version of the keys' layout the first worker knew."""
    counts: Counter[str] = field(default_factory=Counter)
    """The counters that people are shown."""

    def started(self, name: str) -> list[Group]:
        """Return what was started of a wide group and has not ended."""
        return [group for group in self.groups.values() if group.name == name and group.is_started]

    def whole(self, name: str) -> Iterator[Group]:
        """Go through a group and what was started of it."""
        if name in self.groups:
            yield self.groups[name]
        yield from self.started(name)

    def depth(self, name: str) -> int:
        """Return how many messages a group has, those that were started included."""
        return sum(len(group.messages) for group in self.whole(name))

    def held(self, lease: Lease) -> Group | None:
        """Return the group that a lease holds; None when it does not any more."""
        group = self.groups.get(key_of(lease))
        return group if group and group.lease and group.lease.token == lease.token else None

    def is_holding(self, message: Message) -> bool:
        """Tell whether a head keeps its group waiting for its own moment."""
        return message.id in self.holding and not message.has_come

    def waits_for_its_head(self, group: Group) -> bool:
        """Tell whether a group waits for its head's moment: not if that is to be set aside."""
        return self.is_holding(group.head) and group.key not in self.doomed

    def all_ids(self) -> set[str]:
        """Return the ids of all messages that have not ended."""
        waiting = {message.id for group in self.groups.values() for message in group.messages}
        return waiting | set(self.scheduled) | {letter.message.id for letter in self.dead}

    def burst(self, name: str, default: int | None) -> int | None:
        """Return how many messages of a group may be delivered at once, None for any number."""
        return self.rates.get(name, default)

    def allowed(self, name: str, default: int | None) -> int:
        """Return how many messages of a group may be delivered now."""
        burst = self.burst(name, default)
        return 10**9 if burst is None else max(0, burst - self.used.get(name, 0))

    def use(self, name: str, default: int | None, count: int) -> None:
        """Note that so many messages were delivered under a rate."""
        if self.burst(name, default) is not None:
            self.used[name] = self.used.get(name, 0) + count
