"""Audit and repair a queue's data.

The `survey` script lists groups, messages and keys. `check_integrity` checks each of them
atomically, and `repair` also fixes the faults that it finds.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

from groupqueue.common.compat import accept_old_names
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.integrity import CheckResult, FaultRow, SurveyPage
from groupqueue.core.inspection.dead_letter_ids import with_shard
from groupqueue.core.inspection.partial_reads import SkippedShards, run_unless_resharding
from groupqueue.core.messages import TIERS
from groupqueue.core.shard_layout import Layout
from groupqueue.core.shard_router import Shards

Level = Literal["error", "warning"]


class FaultKind(NamedTuple):
    """A type of data corruption."""

    level: Level
    """The severity. An "error" can cause messages to be delayed, lost, duplicated or mishandled."""
    text: str
    is_repairable: bool = True


# Keyed by the code that the scripts report. Documented in docs/reference/integrity-faults.md.
FAULT_KINDS = {
    "not-ready": FaultKind(
        "error", "has messages that will never be delivered, because it is not in any ready set"
    ),
    "several-tiers": FaultKind("error", "is in several tiers: {detail}"),
    "no-tier": FaultKind("error", "has no valid recorded tier: {detail}"),
    "wrong-tier": FaultKind("error", "is not in its recorded tier: {detail}"),
    "bad-token": FaultKind("error", "lease has an invalid fencing token: {detail}"),
    "lock-without-expiry": FaultKind("error", "lease never expires"),
    "lock-too-long": FaultKind("error", "lease expires in {detail} ms, which exceeds the maximum"),
    "lock-gone": FaultKind("error", "lease held by worker {detail} was deleted before it expired"),
    "not-the-deadline": FaultKind("error", "due time differs from the lease expiry by {detail} ms"),
    "bad-moment": FaultKind("error", "has an invalid due time: {detail}"),
    "held-without-pause": FaultKind(
        "error", "is blocked indefinitely, but is neither paused nor halted"
    ),
    "paused-but-due": FaultKind("error", "is paused or halted, but can be claimed"),
    "too-early": FaultKind(
        "error",
        "can be claimed too early; its first message has hold=True and is not due yet: {detail}",
    ),
    "bad-counters": FaultKind("error", "has non-numeric delivery counters: {detail}"),
    "bad-pause": FaultKind("error", "has a malformed pause, halt or stop record: {detail}"),
    "bad-rate": FaultKind("error", "has an invalid rate limit: {detail}"),
    "bad-doom": FaultKind(
        "error",
        "has more messages marked for dead-lettering than it contains (number marked and failed"
        " message id; group size): {detail}",
    ),
    "no-place": FaultKind(
        "error",
        "is a subgroup of a concurrent group, but its slot is missing or wrong: {detail}",
    ),
    "stray-place": FaultKind(
        "error", "has a slot assigned to a subgroup that doesn't exist: {detail}"
    ),
    "bad-width": FaultKind("error", "is a concurrent group with a non-numeric width: {detail}"),
    "lock-without-messages": FaultKind("error", "has a lease but no messages"),
    "left-over": FaultKind("error", "is empty but has leftover data: {detail}"),
    "bad-message": FaultKind(
        "error", "has a malformed message at index {detail}", is_repairable=False
    ),
    "twice-in-group": FaultKind(
        "error", "has message {detail} more than once", is_repairable=False
    ),
    "dead-and-alive": FaultKind(
        "error",
        "is dead-lettered but is also still in its group (message id and group name): {detail}",
        is_repairable=False,
    ),
    "bad-letter": FaultKind("warning", "is malformed or has an invalid tier", is_repairable=False),
    "late-letter": FaultKind(
        "error",
        "has a future timestamp in its entry id, so later dead letters get future timestamps too",
        is_repairable=False,
    ),
    "never-due": FaultKind("error", "is scheduled without a due time"),
    "bad-schedule": FaultKind("error", "is scheduled but malformed", is_repairable=False),
    "data-alone": FaultKind("error", "is malformed and has no due time"),
    "scheduled-twice": FaultKind(
        "error", "is scheduled twice, with and without hold=True (group {detail})"
    ),
    "held-without-moment": FaultKind(
        "error", "was published to group {detail} with hold=True, but has no due time"
    ),
    "held-but-gone": FaultKind(
        "warning",
        "is no longer in group {detail}, but is still recorded as blocking it (hold=True)",
    ),
    "moment-alone": FaultKind("warning", "has a due time but no message data"),
    "dedup-alone": FaultKind("warning", "has a dedup key, {detail}, but is not scheduled"),
    "bad-heartbeat": FaultKind("warning", "last heartbeat is in the future: {detail}"),
    "wrong-flag": FaultKind("error", "the queue's flags do not match its data: {detail}"),
    "bad-fence": FaultKind("error", "the last fencing token is invalid: {detail}"),
    "bad-counter": FaultKind("error", "has a non-numeric statistics counter: {detail}"),
    "wrong-backlog": FaultKind(
        "error", "backlog count is wrong (tier, recorded, actual): {detail}"
    ),
    "backlog-apart": FaultKind(
        "warning",
        "backlog count may be wrong (tier, recorded, estimated): {detail}",
        is_repairable=False,
    ),
    "wrong-type": FaultKind("error", "has the wrong Redis type: {detail}", is_repairable=False),
    "unknown-key": FaultKind(
        "warning", "is not a groupqueue key (type {detail})", is_repairable=False
    ),
    "bad-value": FaultKind("error", "has an invalid value: {detail}"),
    "no-expiry": FaultKind("warning", "is a temporary key but never expires"),
    "wrong-shard": FaultKind("warning", "belongs in shard {detail}", is_repairable=False),
}
UNCOUNTED = "uncounted"
"""The code that the scripts report when there are too many groups to count atomically."""

_ONE_SHARD = Layout(1)
# The `Fault.subject` of each check whose name differs from its subject.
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


@accept_old_names
class Fault(NamedTuple):
    """An inconsistency in a queue's data.

    Attributes:
        subject: The kind of object affected, one of "group", "message", "letter", "worker", "key"
            or "queue".
        name: The group name, message id, entry id, worker id or unprefixed key. Empty for the
            queue.
        code: The fault code, such as "not-ready".
        detail: The offending value, or other context specific to the code.
        shard: The affected shard, or None if the queue isn't sharded.
    """

    subject: str
    name: str
    code: str
    detail: str
    shard: int | None = None

    @property
    def level(self) -> Level:
        """The severity, either "error" or "warning"."""
        return FAULT_KINDS[self.code].level

    @property
    def is_repairable(self) -> bool:
        """Whether `Queue.repair()` can fix this kind of fault."""
        return FAULT_KINDS[self.code].is_repairable

    @property
    def text(self) -> str:
        """A human-readable description of the fault."""
        return FAULT_KINDS[self.code].text.format(detail=self.detail)


@accept_old_names
class IntegrityReport(NamedTuple):
    """The result of `Queue.check_integrity()` or `Queue.repair()`.

    Attributes:
        faults: The faults found or repaired, errors first, up to the requested limit.
        total: Total number of faults, including those not listed.
        groups: Number of non-empty groups checked.
        is_complete: Whether everything was checked. An audit stops early when the number of errors
            reaches the limit, and skips groups if a shared key has the wrong Redis type.
    """

    faults: tuple[Fault, ...]
    total: int
    groups: int
    is_complete: bool


def audit_shards(
    shards: Shards, limit: int, skipped: SkippedShards | None
) -> Flow[IntegrityReport]:
    """Check the integrity of each shard's data and merge the results."""

    def check(prefix: str) -> Flow[IntegrityReport]:
        layout, shard = shards.layout, shards.number(prefix)
        return audit_queue(prefix, limit=limit, layout=layout, shard=shard)

    results = yield from run_unless_resharding(shards, "an audit", check, skipped)
    results |= dict.fromkeys(skipped or (), IntegrityReport((), 0, 0, is_complete=False))
    return _merge_audits([results[shard] for shard in sorted(results)], limit)


def repair_shards(shards: Shards, limit: int) -> Flow[IntegrityReport]:
    """Repair each shard."""
    results = yield from run_unless_resharding(
        shards, "repair", lambda prefix: repair_queue(prefix, limit=limit)
    )
    return _merge_audits(list(results.values()), limit)


def audit_queue(
    prefix: str, *, limit: int, layout: Layout = _ONE_SHARD, shard: int = 0
) -> Flow[IntegrityReport]:
    """Check a shard, stopping after `limit` errors."""
    return _Auditor(prefix, limit, layout, shard, is_repair=False).run()


def repair_queue(prefix: str, *, limit: int) -> Flow[IntegrityReport]:
    """Repair a shard and list up to `limit` of the repaired faults."""
    return _Auditor(prefix, limit, is_repair=True).run()


def _merge_audits(audits: Sequence[IntegrityReport], limit: int) -> IntegrityReport:
    """Merge per-shard audits. On a sharded queue, label each fault with its shard."""
    if len(audits) == 1:
        return audits[0]
    faults = [
        fault._replace(
            shard=shard,
            name=with_shard(fault.name, shard, len(audits))
            if fault.subject == "letter"
            else fault.name,
        )
        for shard, audit in enumerate(audits)
        for fault in audit.faults
    ]
    return IntegrityReport(
        tuple(sorted(faults, key=lambda fault: fault.level)[:limit]),
        sum(audit.total for audit in audits),
        sum(audit.groups for audit in audits),
        all(audit.is_complete for audit in audits),
    )


class _TierCount(NamedTuple):
    """A tier's message count, accumulated page by page while the queue is in use."""

    counted: int
    recorded: set[int]
    """The values of the stored backlog counter seen during the scan."""

    @property
    def is_inconsistent(self) -> bool:
        """Whether the number of messages found disagrees with the tier's stored counter.

        Small differences are tolerated if the counter changed during the scan.
        """
        if not self.recorded:
            return False
        drift = max(self.recorded) - min(self.recorded)
        tolerance = 2 * drift + self.counted // 100 if drift else 0
        return not min(self.recorded) - tolerance <= self.counted <= max(self.recorded) + tolerance


class _Auditor:
    """A single audit or repair pass over a shard."""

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
        # An ordered set, since several checks may report the same fault.
        self._faults: dict[Fault, None] = {}
        self._total = 0
        self._errors = 0
        self._groups = 0
        self._has_exact_count = True

    def run(self) -> Flow[IntegrityReport]:
        """Run all checks or repairs and return the result."""
        shared_keys: SurveyPage = yield calls.integrity.survey(self._prefix, "own")
        has_valid_types = not any(row.code == "wrong-type" for row in shared_keys.faults)
        if has_valid_types:
            if self._is_repair:
                # Repair the flags first: the scripts only check stops, rate limits and concurrent
                # groups if the corresponding flag is set.
                yield from self._check("flags", [""])
            # Scheduled messages come next, because holding ones determine their group's due time.
            for source in _MESSAGE_SOURCES:
                yield from self._survey("message", source)
        yield from self._check_keys(check_groups=has_valid_types)
        if has_valid_types:
            yield from self._check_records()
        faults = sorted(self._faults, key=lambda fault: fault.level)  # errors first
        return IntegrityReport(
            tuple(faults[: self._limit]),
            self._total,
            self._groups,
            has_valid_types and not self._limit_reached,
        )

    @property
    def _limit_reached(self) -> bool:
        return not self._is_repair and self._errors >= self._limit

    def _check_keys(self, *, check_groups: bool) -> Flow[None]:
        """Check the shard's keys. If `check_groups` is true, check its non-empty groups too."""
        cursor = ""
        while cursor != "0" and not self._limit_reached:
            page: SurveyPage = yield calls.integrity.survey(self._prefix, "keys", cursor or "0")
            cursor = page.cursor
            if not self._is_repair:
                self._record_faults("key", page.faults)
            elif check_groups:
                # The script rechecks whether each key can be repaired.
                yield from self._check("key", [row.name for row in page.faults])
            if check_groups:
                self._groups += len(page.names)
                yield from self._check("group", page.names)
                if not self._is_repair:
                    yield from self._check("list", page.names)
                    self._record_faults("group", self._find_misplaced(page.names))
                # Subgroups have their own keys, which have already been checked.
                yield from self._check("group", page.concurrent_groups)
                for group in page.concurrent_groups:
                    yield from self._survey(f"places:{group}", f"places:{group}")

    def _find_misplaced(self, groups: Iterable[str]) -> Iterable[FaultRow]:
        for group in groups:
            if (expected := self._layout.shard_of(group)) != self._shard:
                yield FaultRow(group, "wrong-shard", str(expected))

    def _check_records(self) -> Flow[None]:
        """Scan the shard-wide records, including any data left behind by empty groups."""
        for source in _GROUP_SOURCES:
            yield from self._survey("group", source)
        counts: dict[int, _TierCount] = {}
        for tier in TIERS:
            counts[tier] = yield from self._survey("group", f"ready:{tier}")
        yield from self._survey("worker", "workers")
        if not self._is_repair:
            yield from self._survey("letter", "dead")
        if self._limit_reached:
            return
        yield from self._check("queue", [""])
        if self._is_repair:
            # Reset backlog counters that were unreadable. The script rechecks them first.
            unreadable = [
                f"{tier} {count.counted}" for tier, count in counts.items() if not count.recorded
            ]
            yield from self._check("backlog", unreadable)
        elif not self._has_exact_count:
            self._record_faults(
                "queue",
                [
                    FaultRow("", "backlog-apart", f"{tier}, {max(count.recorded)}, {count.counted}")
                    for tier, count in counts.items()
                    if count.is_inconsistent
                ],
            )

    def _survey(self, kind: str, source: str) -> Flow[_TierCount]:
        """Check every group, message or worker that is listed in the Redis key named `source`."""
        cursor, count = "", _TierCount(0, set())
        while cursor != "0" and not self._limit_reached:
            page: SurveyPage = yield calls.integrity.survey(self._prefix, source, cursor or "0")
            cursor = page.cursor
            recorded = set() if page.backlog is None else {page.backlog}
            count = _TierCount(count.counted + page.messages, count.recorded | recorded)
            yield from self._check(kind, page.names)
        return count

    def _check(self, kind: str, names: Sequence[str]) -> Flow[None]:
        build_call = calls.integrity.repair if self._is_repair else calls.integrity.check_integrity
        for chunk in calls.common.chunked(names, calls.integrity.MAX_AUDITED_PER_CALL):
            remaining = chunk
            while remaining:
                result: CheckResult = yield build_call(self._prefix, kind, remaining)
                subject = kind.partition(":")[0]
                self._record_faults(_SUBJECTS.get(subject, subject), result.faults)
                remaining = remaining[result.checked :]

    def _record_faults(self, subject: str, rows: Iterable[FaultRow]) -> None:
        for name, code, detail in rows:
            fault = Fault(subject, name, code, detail)
            if code == UNCOUNTED:
                self._has_exact_count = False
            elif fault not in self._faults:
                self._total += 1
                self._errors += fault.level == "error"
                always_keep = fault.level == "error" and not self._is_repair
                if always_keep or len(self._faults) < self._limit:
                    self._faults[fault] = None
