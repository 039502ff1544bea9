"""The verb `doctor`: are a queue's server and its data in order, and what was mended?"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from django.core.management.base import CommandParser

from groupqueue.core import serializers
from groupqueue.core.inspection.group_status import STALE_HEARTBEAT_SECONDS
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.core.operations.integrity import Audit, Fault, Level
from groupqueue.core.router import Shards
from groupqueue.core.text import printable
from groupqueue.exceptions import GroupQueueError, ServerUnavailable
from groupqueue.management import output
from groupqueue.management.base import (
    EXIT_EXCEEDED,
    EXIT_UNAVAILABLE,
    Options,
    Output,
    describe_skipped,
)
from groupqueue.management.subcommands import audit_log
from groupqueue.outbox.backlog import get_backlog
from groupqueue.periodic import HALTED_HINT, upcoming
from groupqueue.queues import Queue
from groupqueue.transport.diagnostics import doctor
from groupqueue.transport.diagnostics.preflight import Finding
from groupqueue.transport.shard_placement import Placement, get_placement

MOST_SHOWN = 50
PATIENCE_SECONDS = 60.0
"""So long messages may wait while all workers are replaced."""

_FAULT_COLUMNS = ("level", "fault", "where", "what is wrong")


@dataclass(frozen=True, slots=True, kw_only=True)
class Examination:
    """What was found in one queue."""

    queue: str
    findings: Sequence[Finding] = ()
    """What is wrong with its server."""
    audit: Audit | None = None
    """The audit of its data."""
    mended: Audit | None = None
    """What was mended before that audit."""
    error: str = ""
    """Why it could not be examined to the end."""
    placement: Placement | None = None
    """Where its shards are, if it is on a cluster."""

    @property
    def faults(self) -> tuple[Fault, ...]:
        """What is wrong with the queue's data."""
        return self.audit.faults if self.audit else ()

    @property
    def mendable(self) -> int:
        """How many of the faults repair would mend."""
        return sum(fault.is_mendable for fault in self.faults)

    @property
    def is_cut_short(self) -> bool:
        """Whether the audit ended before it had checked everything, so that there may be more."""
        return self.audit is not None and not self.audit.is_complete

    def count(self, level: Level) -> int:
        """Return how many findings and faults have this level, in the server and the data."""
        of_server = sum(finding.level == level for finding in self.findings)
        return of_server + sum(fault.level == level for fault in self.faults)


def examine(queue: Queue) -> Examination:
    """Check the queue's server and its data; changes nothing."""
    view = queue.partial()
    findings: list[Finding] = []
    audit, placement = None, None
    try:
        findings += doctor.check_queue(queue.name)
        audit = _audit(view)
        faults = audit.faults if audit else ()
        placement = get_placement(queue.name)
        findings += [*_of_shards(queue.shards, faults), *_unused_primaries(queue, placement)]
        if not any(fault.word == "wrong-type" for fault in faults):  # Groups can be read.
            findings += _standing_still(view.snapshot(limit=1))
            findings += _halted_schedules(view)
        problem = describe_skipped(view.skipped) if view.skipped else ""
    except GroupQueueError as error:
        problem = str(error)
    findings += _of_outbox(queue)
    return Examination(
        queue=queue.name, findings=findings, audit=audit, error=problem, placement=placement
    )


def _audit(queue: Queue) -> Audit | None:
    """Check the data, unless groups move: one that is between two shards looks broken."""
    try:
        return queue.audit()
    except ServerUnavailable:
        if queue.shards.layout.is_changing:
            return None
        raise


def _of_shards(shards: Shards, faults: Sequence[Fault]) -> Iterator[Finding]:
    layout, command = shards.layout, f"`{shards.reshard_command}`"
    change = f"change from {layout.former} to {layout.shards} shards"
    if layout.is_changing:
        text = f"a {change} is under way, so the data was not checked"
        yield Finding("resharding", "warning", text, f"{command} finishes it.")
    elif layout.phase:
        text = f"after the {change}, processes with the former number are still accepted"
        hint = f"When all have the new one, {command} ends that."
        yield Finding("resharded", "warning", text, hint)
    if any(fault.word == "wrong-shard" for fault in faults):
        text = "groups are in other shards than theirs, so their messages may overtake each other"
        hint = (
            "Earlier releases and other programs publish so."
            f" Once every process has SHARDS {layout.shards}, {command} moves them home."
        )
        yield Finding("wrong-shard", "warning", text, hint)


def _unused_primaries(queue: Queue, placement: Placement | None) -> Iterator[Finding]:
    if placement is None or queue.shards.layout.in_use == 1:  # One shard isn't meant to spread.
        return
    if unused := [node for node, shards in placement.shards_by_primary.items() if not shards]:
        hint = "Move the hash slots of some shards to them."
        if needed := placement.shards_needed:
            hint = f"To use every primary, reshard to at least {needed} shards or move hash slots."
        text = f"primaries without a shard of this queue: {', '.join(unused)}"
        yield Finding("unused-primaries", "warning", text, hint)


def _halted_schedules(queue: Queue) -> Iterator[Finding]:
    try:
        statuses = upcoming(queue)
    except ServerUnavailable:
        if queue.shards.layout.is_changing:  # A group is between two shards.
            return
        raise
    for status in statuses:
        if status.state == "halted":
            text = (
                f"schedule {status.topic!r} is halted;"
                f" messages waiting in group {status.group!r}: {status.backlog:,}"
            )
            yield Finding("schedule-halted", "warning", text, HALTED_HINT)


def _standing_still(snapshot: Snapshot) -> Iterator[Finding]:
    """Say what waits for an operator, although server and data are in order."""
    for topic in snapshot.unhandled:
        yield Finding(
            "unhandled",
            "warning",
            output.without_handler(topic),
            "Start a worker whose project has the handler: the groups go on at once. For a topic"
            " that was mistyped, skip the messages.",
        )
    if snapshot.halted:
        yield Finding(
            "halted",
            "warning",
            f"{snapshot.halted:,} halted groups wait for an operator",
            "`errors` says why. Resume them, or skip their heads.",
        )
    if snapshot.stopped_since:
        text = f"the queue is {output.stopped_since(snapshot)}"
        yield Finding("stopped", "warning", text, "`start` it.")
    if len({part.rate for part in snapshot.shards}) > 1:
        text = "the queue's rate was set in only some of its shards"
        yield Finding("rates-differ", "warning", text, "Set it again with `rate`.")
    waited = max(tier.longest_wait_seconds for tier in snapshot.tiers)
    if (
        waited > PATIENCE_SECONDS
        and snapshot.has_worker_registry
        and not _has_living_worker(snapshot)
    ):
        text = f"groups wait for {output.humanised(waited)}, and no worker is alive"
        yield Finding("no-worker", "warning", text, "Start one with run_group_workers.")


def _has_living_worker(snapshot: Snapshot) -> bool:
    if snapshot.worker_count > len(snapshot.workers):
        return snapshot.workers_alive > 0
    return any(worker.silent_seconds < STALE_HEARTBEAT_SECONDS for worker in snapshot.workers)


def _of_outbox(queue: Queue) -> list[Finding]:
    backlog = get_backlog(queue.name)
    if backlog is None:
        return []
    if backlog.trouble:
        return [Finding("outbox", "error", backlog.trouble, "Was migrate run?")]
    found = []
    if backlog.longest_wait_seconds > PATIENCE_SECONDS:
        since = output.humanised(backlog.longest_wait_seconds)
        hint = "A worker sends them, or group_queues relay. For a full group they wait."
        text = f"messages waiting in the database for up to {since}: {backlog.waiting:,}"
        found.append(Finding("outbox-waits", "warning", text, hint))
    if backlog.refused:
        text = f"messages in the database refused for their dedup keys: {backlog.refused:,}"
        hint = "group_queues relay --refused again sends them once more, and --refused drop none."
        found.append(Finding("outbox-refused", "warning", text, hint))
    return found


def mend(queue: Queue, found: Examination) -> Examination:
    """Mend what can be mended, and check the data again."""
    if not found.mendable:
        return found
    try:
        mended = queue.repair()
        found = replace(found, mended=mended)
        if mended.total:
            queue.note(audit_log.action("doctor", f"mended {mended.total:,} faults"))
        return replace(found, audit=queue.audit())
    except GroupQueueError as error:
        return replace(found, error=str(error))


def question(examinations: Sequence[Examination]) -> str:
    """Return the question to ask before mending; empty when there is nothing to mend."""
    parts = [
        f"{found.mendable:,}{' or more' if found.is_cut_short else ''} in queue {found.queue}"
        for found in examinations
        if found.mendable
    ]
    return f"Mend what is wrong ({', '.join(parts)})?" if parts else ""


def answer(examinations: Sequence[Examination], options: Options) -> Output:
    """Return what to print, and the exit code."""
    levels: tuple[Level, ...] = ("error", "warning")
    counted: tuple[Level, ...] = levels[: levels.index(options["fail_level"]) + 1]
    failing = [
        found.queue
        for found in examinations
        if any(map(found.count, counted)) or (found.is_cut_short and not found.error)
    ]
    unexamined = [found.queue for found in examinations if found.error]
    problem = "; ".join(
        f"{what} {', '.join(names)}"
        for what, names in (
            ("could not be examined:", unexamined),
            ("something is wrong with", failing),
        )
        if names
    )
    return Output(
        document={"queues": [_document(found) for found in examinations]},
        text=text(examinations),
        error=problem,
        exit_code=EXIT_UNAVAILABLE if unexamined else EXIT_EXCEEDED if failing else 0,
    )


def text(examinations: Sequence[Examination]) -> str:
    """Return what was found, for people."""
    return "\n\n".join(_text(found) for found in examinations)


def add_arguments(parser: CommandParser) -> None:
    """Declare the arguments of the verb."""
    parser.add_argument("queues", nargs="*", metavar="QUEUE", help="the queues; else all of them")
    parser.add_argument("--repair", action="store_true", help="mend what can be mended")
    parser.add_argument("--yes", action="store_true", help="do not ask before mending")
    parser.add_argument(
        "--fail-level",
        choices=("error", "warning"),
        default="error",
        help="exit with 4 when there is something of this level, or worse (error)",
    )


def _document(found: Examination) -> dict[str, Any]:
    audit = found.audit or Audit((), 0, 0, is_complete=False)
    return {
        "queue": found.queue,
        "server": [finding._asdict() for finding in found.findings],
        "faults": [serializers.fault_to_dict(fault) for fault in audit.faults],
        "groups": audit.groups,
        "complete": audit.is_complete,
        "mended": [serializers.fault_to_dict(f) for f in found.mended.faults]
        if found.mended
        else [],
        "mended_total": found.mended.total if found.mended else 0,
        "trouble": found.error,
        **({"placement": found.placement.shards_by_primary} if found.placement else {}),
    }


def _text(found: Examination) -> str:
    parts = [f"queue {found.queue}"]
    if found.placement:
        rows = [
            (printable(node), len(shards), ", ".join(map(str, shards)) or output.NOTHING)
            for node, shards in found.placement.shards_by_primary.items()
        ]
        parts.append(output.table(("primary", "count", "shards"), rows))
    parts += [
        f"{finding.level}: {printable(f'{finding.text}. {finding.hint}')}"
        for finding in found.findings
    ]
    if found.mended and found.mended.total:
        parts.append(f"mended, {found.mended.total:,} in all:\n{_fault_table(found.mended.faults)}")
    if found.audit:
        parts.append(_audit_text(found.audit))
    if found.error:
        parts.append(f"could not be examined: {printable(found.error)}")
    elif not (found.findings or found.faults):
        parts.append("all is well")
    return "\n".join(parts)


def _audit_text(audit: Audit) -> str:
    text = f"groups with messages looked at: {audit.groups:,}"
    if audit.faults:
        text += f"\n{_fault_table(audit.faults)}"
    if audit.total > len(audit.faults):
        text += f"\n{audit.total:,} in all"
    if not audit.is_complete:
        text += "\nand there may be more: not all could be looked at"
    return text


def _fault_table(faults: Sequence[Fault]) -> str:
    rows = [
        (
            fault.level,
            fault.word,
            f"{fault.subject} {output.identifier(fault.name)}".strip()
            + ("" if fault.shard is None else f" in shard {fault.shard}"),
            output.note(fault.text, 120),
        )
        for fault in faults[:MOST_SHOWN]
    ]
    shown = output.table(_FAULT_COLUMNS, rows)
    left = len(faults) - MOST_SHOWN
    return shown if left <= 0 else f"{shown}\nand {left:,} more, which --json lists"
