"""What does an audit of a queue look for, and how does it go through a queue, call by call?

The script `survey` lists groups, messages and keys. `audit` checks them by name, each at one
moment; `repair` checks and mends them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import CheckResult, FaultRow, Flow, SurveyPage
from groupqueue.core.inspection.dead_letter_ids import with_shard
from groupqueue.core.messages import TIERS
from groupqueue.core.topology import Layout

Level = Literal["error", "warning"]


class FaultKind(NamedTuple):
    """One way in which a queue's data can be broken."""

    level: Level
    """error: messages are or will be delayed, lost, repeated or handled wrongly."""
    text: str
    is_mendable: bool = True
    """Whether repair mends it."""


# All faults by the word that the scripts have for them, as in docs/reference/integrity-faults.md.
FAULT_KINDS = {
    "not-ready": FaultKind("error", "has messages and stands in no tier: no worker is given them"),
    "several-tiers": FaultKind("error", "stands in several tiers: {detail}"),
    "no-tier": FaultKind("error", "its tier is not recorded: {detail}"),
    "wrong-tier": FaultKind(
        "error", "its recorded tier and the tier that it stands in differ: {detail}"
    ),
    "bad-token": FaultKind("error", "its lease's fencing token is invalid: {detail}"),
    "lock-without-expiry": FaultKind("error", "its lease never ends by itself"),
    "lock-too-long": FaultKind(
        "error", "its lease ends in {detail} ms, which is too long for a lease"
    ),
    "lock-gone": FaultKind(
        "error", "its lease was deleted before its end; the worker was {detail}"
    ),
    "not-the-deadline": FaultKind(
        "error", "it is leased, and due {detail} ms from the end of its lease instead of at it"
    ),
    "bad-moment": FaultKind("error", "it is due at an impossible time: {detail}"),
    "held-without-pause": FaultKind(
        "error", "waits for an operator, but is neither paused nor halted"
    ),
    "paused-but-due": FaultKind("error", "is paused or halted, but can be claimed"),
    "too-early": FaultKind("error", "can be claimed before its head with `hold` is due: {detail}"),
    "bad-counters": FaultKind("error", "the counters of its head are no numbers: {detail}"),
    "bad-pause": FaultKind(
        "error", "the time or reason of its pause, halt or stop is unreadable: {detail}"
    ),
    "bad-rate": FaultKind("error", "its rate is invalid: {detail}"),
    "bad-doom": FaultKind(
        "error",
        "more messages are to be dead-lettered than it has: messages and cause; its messages"
        " {detail}",
    ),
    "no-place": FaultKind(
        "error", "is a started message of a wide group, and its lane is {detail}"
    ),
    "stray-place": FaultKind("error", "has a lane taken by no started message of it: {detail}"),
    "bad-width": FaultKind("error", "is a wide group, and its width is no number: {detail}"),
    "lock-without-messages": FaultKind("error", "is leased and has no messages"),
    "left-over": FaultKind("error", "has no messages, and left this behind: {detail}"),
    "bad-message": FaultKind("error", "its entry {detail} is no message", is_mendable=False),
    "twice-in-group": FaultKind("error", "has message {detail} more than once", is_mendable=False),
    "dead-and-alive": FaultKind(
        "error", "is a dead letter and still waits: message and group {detail}", is_mendable=False
    ),
    "bad-letter": FaultKind(
        "warning", "is no dead letter, or its tier is invalid", is_mendable=False
    ),
    "late-letter": FaultKind(
        "error",
        "its entry id is in the future, and so are those of all later dead letters",
        is_mendable=False,
    ),
    "never-due": FaultKind("error", "is scheduled, but for no time"),
    "bad-schedule": FaultKind("error", "is scheduled, but is no message", is_mendable=False),
    "data-alone": FaultKind("error", "is scheduled, but for no time, and is no message"),
    "scheduled-twice": FaultKind(
        "error", "is both scheduled and in its group with `hold`: {detail}"
    ),
    "held-without-moment": FaultKind("error", "holds its group {detail}, but until no time"),
    "held-but-gone": FaultKind(
        "warning", "is recorded to hold its group {detail}, but is not in it"
    ),
    "moment-alone": FaultKind("warning", "a time is scheduled, but no message"),
    "dedup-alone": FaultKind("warning", "has a dedup key, {detail}, but is not scheduled"),
    "bad-heartbeat": FaultKind("warning", "its last heartbeat is in the future: {detail}"),
    "wrong-flag": FaultKind("error", "the queue's flags do not match its data: {detail}"),
    "bad-fence": FaultKind("error", "the last fencing token is invalid: {detail}"),
    "bad-counter": FaultKind("error", "a counter of its statistics is no number: {detail}"),
    "wrong-backlog": FaultKind("error", "tier, messages recorded and counted differ: {detail}"),
    "backlog-apart": FaultKind(
        "warning", "tier, messages noted and roughly counted differ: {detail}", is_mendable=False
    ),
    "wrong-type": FaultKind("error", "is of another type: {detail}", is_mendable=False),
    "unknown-key": FaultKind("warning", "is no key of groupqueue: a {detail}", is_mendable=False),
    "bad-value": FaultKind("error", "has a value of another program: {detail}"),
    "no-expiry": FaultKind("warning", "should expire, and does not"),
    "wrong-shard": FaultKind("warning", "belongs in shard {detail}", is_mendable=False),
}
UNCOUNTED = "uncounted"
"""What the scripts answer for a queue with too many groups to count in one step."""

_ONE_SHARD = Layout(1)
# What the kinds of checks are about, where their names do not say it.
_SUBJECTS = {"list": "group", "places": "group", "flags": "queue", "backlog": "queue"}
_GROUP_SOURCES = (
    "prio",
    "attempts",
    "failures",
    "outages",
    "errors",
    "unhandled",
    "details",
    "holders",
    "paused",
    "doomed",
    "wide",
    "rates",
)
_MESSAGE_SOURCES = ("scheduled", "scheduled:data", "scheduled:held", "scheduled:dedup")


class Fault(NamedTuple):
    """Something that is wrong with a queue's data."""

    subject: str
    """What has the fault: "group", "message", "letter", "worker", "key" or "queue"."""
    name: str
    """The group, the id of the scheduled message or worker, the entry id of the dead letter, or
    the key without the queue's prefix; empty for the queue itself."""
    word: str
    """Which fault; a key of `FAULT_KINDS`."""
    detail: str
    shard: int | None = None
    """Where it is; None if the queue has only one shard."""

    @property
    def level(self) -> Level:
        """ "error" or "warning"."""
        return FAULT_KINDS[self.word].level

    @property
    def is_mendable(self) -> bool:
        """Whether repair mends this kind of fault."""
        return FAULT_KINDS[self.word].is_mendable

    @property
    def text(self) -> str:
        """What is wrong, in words."""
        return FAULT_KINDS[self.word].text.format(detail=self.detail)


class Audit(NamedTuple):
    """What an audit found, or a repair mended."""

    faults: tuple[Fault, ...]
    total: int
    """How many there were; `faults` may have only the first ones."""
    groups: int
    """How many groups with messages were checked."""
    is_complete: bool
    """Whether everything was checked. An audit ends early when it has found as many errors as it
    may list. It checks no groups when a key that they share has a value of another type."""


def audit_queue(
    prefix: str, *, limit: int, layout: Layout = _ONE_SHARD, shard: int = 0
) -> Flow[Audit]:
    """Check a whole shard; end once `limit` errors are found."""
    return _Auditor(prefix, limit, layout, shard, is_repair=False).go_through()


def repair_queue(prefix: str, *, limit: int) -> Flow[Audit]:
    """Mend what can be mended in a whole shard; the result lists `limit` of the faults."""
    return _Auditor(prefix, limit, is_repair=True).go_through()


def merge_audits(parts: Sequence[Audit], limit: int) -> Audit:
    """Return what was found in all shards; with several, each fault names its own."""
    if len(parts) == 1:
        return parts[0]
    faults = [
        fault._replace(
            shard=shard,
            name=with_shard(fault.name, shard, len(parts))
            if fault.subject == "letter"
            else fault.name,
        )
        for shard, part in enumerate(parts)
        for fault in part.faults
    ]
    return Audit(
        tuple(sorted(faults, key=lambda fault: fault.level)[:limit]),
        sum(part.total for part in parts),
        sum(part.groups for part in parts),
        all(part.is_complete for part in parts),
    )


class _Count(NamedTuple):
    """How many messages a tier has, counted page by page while messages come and go."""

    counted: int
    recorded: set[int]
    """How many it had by the shard's own count, with each page."""

    @property
    def is_apart(self) -> bool:
        """Whether the counts differ by more than the messages that came and went meanwhile."""
        if not self.recorded:
            return False
        moved = max(self.recorded) - min(self.recorded)
        allowed = 2 * moved + self.counted // 100 if moved else 0
        return not min(self.recorded) - allowed <= self.counted <= max(self.recorded) + allowed


class _Auditor:
    """One way through a shard, page by page."""

    def __init__(
        self,
        prefix: str,
        limit: int,
        layout: Layout = _ONE_SHARD,
        shard: int = 0,
        *,
        is_repair: bool,
    ) -> None:
        self._layout = layout
        self._shard = shard
        self._prefix = prefix
        self._limit = limit
        self._is_repair = is_repair
        # A dict keeps the order, and each fault once: several checks may find the same one.
        self._found: dict[Fault, None] = {}
        self._total = 0
        self._errors = 0
        self._groups = 0
        self._is_counted = True

    def go_through(self) -> Flow[Audit]:
        """Check everything, or mend it; return what was found."""
        own: SurveyPage = yield calls.survey(self._prefix, "own")
        is_sound = not any(row.word == "wrong-type" for row in own.faults)
        if is_sound:
            if self._is_repair:
                # First the flags: the scripts look for stops, rates and wide groups only if a flag
                # says that there are any.
                yield from self._judge("flags", [""])
            # Then the scheduled messages: some of them decide when their groups are due.
            for source in _MESSAGE_SOURCES:
                yield from self._survey("message", source)
        yield from self._keys(is_judging=is_sound)
        if is_sound:
            yield from self._records()
        found = sorted(self._found, key=lambda fault: fault.level)  # errors first
        return Audit(
            tuple(found[: self._limit]), self._total, self._groups, is_sound and not self._is_full
        )

    @property
    def _is_full(self) -> bool:
        return not self._is_repair and self._errors >= self._limit

    def _keys(self, *, is_judging: bool) -> Flow[None]:
        """Go through all keys, and with them the groups that have messages."""
        cursor = ""
        while cursor != "0" and not self._is_full:
            page: SurveyPage = yield calls.survey(self._prefix, "keys", cursor or "0")
            cursor = page.cursor
            if not self._is_repair:
                self._note("key", page.faults)
            elif is_judging:
                # The script checks again whether it can mend the key.
                yield from self._judge("key", [row.name for row in page.faults])
            if is_judging:
                self._groups += len(page.names)
                yield from self._judge("group", page.names)
                if not self._is_repair:
                    yield from self._judge("list", page.names)
                    self._note("group", self._strays(page.names))
                # Their started messages are keys of their own and are checked by now.
                yield from self._judge("group", page.wide)
                for group in page.wide:
                    yield from self._survey(f"places:{group}", f"places:{group}")

    def _strays(self, groups: Iterable[str]) -> Iterable[FaultRow]:
        for group in groups:
            if (home := self._layout.shard_of(group)) != self._shard:
                yield FaultRow(group, "wrong-shard", str(home))

    def _records(self) -> Flow[None]:
        """Go through the records of groups, which finds groups without messages, and the rest."""
        for source in _GROUP_SOURCES:
            yield from self._survey("group", source)
        counts: dict[int, _Count] = {}
        for tier in TIERS:
            counts[tier] = yield from self._survey("group", f"ready:{tier}")
        yield from self._survey("worker", "workers")
        if not self._is_repair:
            yield from self._survey("letter", "dead")
        if self._is_full:
            return
        yield from self._judge("queue", [""])
        if self._is_repair:
            # Tiers whose recorded number of messages was unreadable. The script checks that again.
            unread = [
                f"{tier} {count.counted}" for tier, count in counts.items() if not count.recorded
            ]
            yield from self._judge("backlog", unread)
        elif not self._is_counted:
            self._note(
                "queue",
                [
                    FaultRow("", "backlog-apart", f"{tier}, {max(count.recorded)}, {count.counted}")
                    for tier, count in counts.items()
                    if count.is_apart
                ],
            )

    def _survey(self, kind: str, source: str) -> Flow[_Count]:
        """Check all groups, messages or workers that a key of the shard names."""
        cursor, count = "", _Count(0, set())
        while cursor != "0" and not self._is_full:
            page: SurveyPage = yield calls.survey(self._prefix, source, cursor or "0")
            cursor = page.cursor
            recorded = set() if page.backlog is None else {page.backlog}
            count = _Count(count.counted + page.messages, count.recorded | recorded)
            yield from self._judge(kind, page.names)
        return count

    def _judge(self, kind: str, names: Sequence[str]) -> Flow[None]:
        ask = calls.repair if self._is_repair else calls.audit
        for chunk in calls.chunked(names, calls.MAX_AUDITED_PER_CALL):
            rest = chunk
            while rest:
                judged: CheckResult = yield ask(self._prefix, kind, rest)
                subject = kind.partition(":")[0]
                self._note(_SUBJECTS.get(subject, subject), judged.faults)
                rest = rest[judged.done :]

    def _note(self, subject: str, rows: Iterable[FaultRow]) -> None:
        for name, word, detail in rows:
            fault = Fault(subject, name, word, detail)
            if word == UNCOUNTED:
                self._is_counted = False
            elif fault not in self._found:
                self._total += 1
                self._errors += fault.level == "error"
                is_kept = fault.level == "error" and not self._is_repair
                if is_kept or len(self._found) < self._limit:
                    self._found[fault] = None
