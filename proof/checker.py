"""Check a recorded history against the invariants I1 to I10."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from groupqueue.core.messages import split_subgroup
from proof import exemptions
from proof.event_log import LogEvent
from proof.history import Operation, ShardState, get_message_id
from proof.lease_model import TrackedLease
from proof.message_states import DONE, SCHEDULED, WAITING, TrackedMessage
from proof.operation_checker import OperationChecker
from proof.violations import Findings, format_group

CLAIMABLE_WITHIN_US = 1_000_000
"""Time allowed beyond the visibility timeout for a killed worker's leases to end."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The settings and conditions of the run being checked."""

    max_attempts: int | None = None
    """Maximum number of failed attempts per message, or None if it varies by handler."""
    max_crashes: int | None = None
    drained: bool = False
    """Whether the queues were drained, so that every message must be done or dead-lettered."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of checking a history."""

    published: int = 0
    """Number of messages that clients tried to publish.

    If there is no event log, this is the number of messages that were stored.
    """
    confirmed: int = 0
    """Number of messages that were published successfully."""
    delivered: int = 0
    """Number of first deliveries."""
    redelivered: int = 0
    """Number of repeated deliveries."""
    stale_settles: int = 0
    """Number of rejected settlements."""
    lost: int = 0
    out_of_order: int = 0
    double_leases: int = 0
    findings: tuple[str, ...] = ()
    """One line per violation, with the invariant, shard, group, ids and operation numbers."""
    exemptions: Mapping[str, int] = field(default_factory=lambda: _count_exemptions(()))
    """How many violations each exemption has excused, by name."""


def check(
    operations_by_shard: Mapping[str, Sequence[Operation]],
    records: Sequence[LogEvent],
    final: Mapping[str, ShardState],
    limits: Limits,
    *,
    audit: Sequence[str] = (),
) -> Verdict:
    """Replay each shard's operations and report all violations.

    Args:
        operations_by_shard: The recorded script calls, by key prefix.
        records: The clients' event logs.
        final: Each shard's state after its last operation, by key prefix.
        limits: The settings and conditions of the run.
        audit: Problems found by an audit of the live shards. They are reported as I6.
    """
    shards = [
        _ShardReplay(prefix, operations, final.get(prefix, ShardState()), limits)
        for prefix, operations in operations_by_shard.items()
    ]
    run = _RunChecker(shards, records, limits)
    run.check()
    violations = [text for findings in run.all_findings for text in findings.lines()]
    violations += [f"I6 {text}" for text in audit]
    names = ("delivered", "redelivered", "stale_settles", "lost", "out_of_order", "double_leases")
    return Verdict(
        published=len(run.published),
        confirmed=len(run.confirmed),
        findings=tuple(violations),
        exemptions=_count_exemptions(run.all_findings),
        **{name: sum(findings.counts[name] for findings in run.all_findings) for name in names},
    )


def _count_exemptions(all_findings: Sequence[Findings]) -> dict[str, int]:
    return {
        exemption.name: sum(findings.exempted[exemption] for findings in all_findings)
        for exemption in exemptions.HISTORY_EXEMPTIONS
    }


class _ShardReplay:
    """Replays one shard and compares the result with its final state."""

    def __init__(
        self, prefix: str, operations: Iterable[Operation], final: ShardState, limits: Limits
    ) -> None:
        self.prefix = prefix
        self.queue = prefix.partition("{")[2].rpartition(":")[0]
        self.findings = Findings(prefix)
        self.checker = OperationChecker(self.findings)
        for operation in operations:
            self.checker.replay(operation)
        self._compare_lists(final)
        self._compare_scheduled_and_dead(final)
        if limits.drained:
            self._check_drained()

    def _compare_lists(self, final: ShardState) -> None:
        """Check that each group's list matches the replayed one (I1)."""
        lists, report = self.checker.states.lists, self.findings.report
        for group in lists.groups.keys() | final.lists.keys():
            replayed, actual = tuple(lists.groups.get(group, ())), final.lists.get(group, ())
            if replayed == actual:
                continue
            missing = [get_message_id(e) for e in replayed if e not in set(actual)]
            unexpected = [get_message_id(e) for e in actual if e not in set(replayed)]
            for message_id in missing:
                report(
                    "I1",
                    f"message {message_id} of {format_group(group)} is missing from its list",
                    count="lost",
                )
            for message_id in unexpected:
                report(
                    "I1",
                    f"message {message_id} of {format_group(group)} was never added to its list",
                )
            if not missing and not unexpected:
                report("I1", f"the messages of {format_group(group)} are in the wrong order")
        for group, token in final.locks.items():
            lease = self.checker.leases.current.get(group)
            if lease is None or lease.token != token:
                report(
                    "I4",
                    f"{format_group(group)} is leased under token {token}, which was never granted",
                )

    def _compare_scheduled_and_dead(self, final: ShardState) -> None:
        """Check that the scheduled messages and dead letters match the replayed ones (I1)."""
        lists, report = self.checker.states.lists, self.findings.report
        for message_id in lists.scheduled.keys() - final.scheduled.keys():
            report("I1", f"message {message_id} is missing from the schedule", count="lost")
        for message_id in final.scheduled.keys() - lists.scheduled.keys():
            report("I1", f"message {message_id} is unexpectedly scheduled")
        for entry in lists.dead.keys() - final.dead.keys():
            message_id = get_message_id(lists.dead[entry])
            report("I1", f"message {message_id} is missing from the dead letters", count="lost")
        for entry in final.dead.keys() - lists.dead.keys():
            report(
                "I1", f"message {get_message_id(final.dead[entry])} is an unexpected dead letter"
            )
        for entry in final.dead.keys() & lists.dead.keys():
            if final.dead[entry] != lists.dead[entry]:
                report(
                    "I1", f"message {get_message_id(lists.dead[entry])} changed in the dead letters"
                )
        for message_id in final.scheduled.keys() & lists.scheduled.keys():
            if final.scheduled[message_id] != lists.scheduled[message_id]:
                report("I1", f"message {message_id} changed while scheduled")

    def _check_drained(self) -> None:
        for tracked in self.checker.states.messages.values():
            if tracked.state in (WAITING, SCHEDULED):
                text = (
                    f"message {tracked.id} of {format_group(tracked.group)}"
                    f" is still {tracked.state}"
                )
                self.findings.report("I2", text, tracked.number)


class _RunChecker:
    """Compares all shards with the clients' event logs."""

    def __init__(
        self, shards: Sequence[_ShardReplay], records: Sequence[LogEvent], limits: Limits
    ) -> None:
        self.shards, self.records, self.limits = shards, records, limits
        self.findings = Findings("all shards")
        publishes = [record for record in records if record.event == "publish"]
        self.rejected = {r.fields["id"] for r in publishes if r.phase == "fail"}
        if publishes:
            self.published = {r.fields["id"] for r in publishes}
            self.confirmed = {r.fields["id"] for r in publishes if r.phase == "ok"}
        else:
            self.published = {
                message_id for shard in shards for message_id in shard.checker.states.messages
            }
            self.confirmed = self.published

    @property
    def all_findings(self) -> list[Findings]:
        """The per-shard and cross-shard findings."""
        return [*(shard.findings for shard in self.shards), self.findings]

    def check(self) -> None:
        self._check_shards()
        self._check_publishes()
        self._check_handler_calls()
        self._check_done()
        for record in self.records:
            if record.event == "kill" and record.phase != "fail":
                self._check_kill(record)

    def _find_message(self, message_id: str) -> TrackedMessage | None:
        candidates = (shard.checker.states.messages.get(message_id) for shard in self.shards)
        return next((tracked for tracked in candidates if tracked is not None), None)

    def _check_shards(self) -> None:
        """Check that no message is in more than one shard."""
        seen: dict[str, str] = {}
        for shard in self.shards:
            for message_id in shard.checker.states.messages:
                if message_id in seen:
                    self.findings.report(
                        "I1", f"message {message_id} is in {seen[message_id]} and {shard.prefix}"
                    )
                seen[message_id] = shard.prefix

    def _check_publishes(self) -> None:
        duplicates = set().union(*(shard.checker.states.duplicates for shard in self.shards))
        for message_id in sorted(self.confirmed - duplicates):
            if self._find_message(message_id) is None:
                text = f"message {message_id} was confirmed but never stored"
                self.findings.report("I1", text, count="lost")
        for message_id in sorted(self.rejected - self.confirmed):
            if tracked := self._find_message(message_id):
                text = (
                    f"message {message_id} of {format_group(tracked.group)} was rejected but stored"
                )
                self.findings.report("I8", text, tracked.number)

    def _check_handler_calls(self) -> None:
        """Check that every handler call corresponds to a lease that the server granted.

        The lease may have expired by the time of the call.
        """
        leases: dict[tuple[str, int], list[TrackedLease]] = {}
        for shard in self.shards:
            for lease in shard.checker.leases.all:
                leases.setdefault((shard.queue, lease.token), []).append(lease)
        # A token is the time of its claim in microseconds.
        lost_tokens = [
            range(record.fields["cut_off_us"], record.fields["killed_us"])
            for record in self.records
            if "cut_off_us" in record.fields
        ]
        deliveries: set[tuple[str, str, int]] = set()
        for record in self.records:
            if record.event != "handle" or record.phase != "invoke":
                continue
            message_id, token = record.fields["id"], int(record.fields["token"])
            delivery = (str(record.fields.get("queue", "")), message_id, token)
            if delivery in deliveries:
                text = f"message {message_id} was handled twice under token {token}"
                self.findings.report("I7", text)
            deliveries.add(delivery)
            group = str(record.fields["group"]).encode(errors="surrogateescape")
            matching = [
                lease
                for lease in leases.get((str(record.fields.get("queue", "")), token), [])
                if split_subgroup(lease.group)[0] == group and message_id in lease.ids
            ]
            if matching:
                self._check_limits(record, matching[0])
            elif any(token in tokens for tokens in lost_tokens):
                self.findings.excuse(exemptions.FORGOTTEN_LEASE)
            else:
                text = (
                    f"message {message_id} of {format_group(group)} was handled under token {token}"
                )
                self.findings.report("I4", f"{text}, which matches none of its leases")

    def _check_done(self) -> None:
        """Check that each acknowledged message was handled. Report any that wasn't as lost."""
        called: dict[str, set[str]] = {"invoke": set(), "ok": set()}
        for record in self.records:
            if record.event == "handle" and record.phase in called:
                called[record.phase].add(record.fields["id"])
        for phase, action in (("invoke", "was called"), ("ok", "returned")):
            for shard in self.shards if called[phase] else ():
                for tracked in shard.checker.states.messages.values():
                    if tracked.state == DONE and tracked.id not in called[phase]:
                        text = f"message {tracked.id} of {format_group(tracked.group)} is done"
                        text += f", but no handler {action}"
                        shard.findings.report("I1", text, tracked.number, count="lost")

    def _check_limits(self, record: LogEvent, lease: TrackedLease) -> None:
        max_attempts, max_crashes = self.limits.max_attempts, self.limits.max_crashes
        message_id, attempt = record.fields["id"], int(record.fields.get("attempt", 1))
        subject = f"message {message_id} of {format_group(lease.group)}"
        if max_attempts is not None and attempt - lease.outages > max_attempts:
            self.findings.report("I7", f"{subject} was handled in attempt {attempt}", lease.number)
        if max_crashes is None or message_id != lease.ids[0] or lease.crashes < max_crashes:
            return
        # Crashes also count against bystanders, so a worker may run a suspect to find the cause.
        if lease.is_suspect:
            self.findings.excuse(exemptions.SUSPECT)
        else:
            self.findings.report(
                "I7", f"{subject} was handled after {lease.crashes} crashes", lease.number
            )

    def _check_kill(self, record: LogEvent) -> None:
        """Check that a killed worker's leases end within the visibility timeout plus a second."""
        worker = str(record.fields.get("worker") or "").encode()
        pid_fragment = b":%d:" % int(record.fields.get("killed") or 0)
        killed_us = record.wall_ns // 1000
        for shard in self.shards:
            for lease in shard.checker.leases.all:
                if lease.worker != worker and (worker or pid_fragment not in lease.worker):
                    continue
                free_us = min(lease.deadline_us, lease.ended_us)
                latest_us = killed_us + lease.visibility_us + CLAIMABLE_WITHIN_US
                if lease.at_us <= killed_us and free_us > latest_us:
                    late_ms = (free_us - killed_us) / 1000
                    text = f"{format_group(lease.group)} was held for {late_ms:.0f} ms"
                    text += " after its worker was killed"
                    shard.findings.report("I10", text, lease.number)
