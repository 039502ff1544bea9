"""The `doctor` subcommand, which checks a queue's server and data and can repair the data."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from django.core.management.base import CommandParser

from groupqueue import conf
from groupqueue.actions.base import ActionResult
from groupqueue.core import json_output
from groupqueue.core.inspection.partial_reads import describe_skipped
from groupqueue.core.operations.integrity import Fault, IntegrityReport, Level
from groupqueue.core.shard_router import Shards
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import GroupQueueError, ServerUnavailable
from groupqueue.management import output
from groupqueue.management.base import (
    EXIT_EXCEEDED,
    EXIT_UNAVAILABLE,
    Options,
    Output,
    get_action_context,
)
from groupqueue.outbox.backlog import get_backlog, get_outbox_databases
from groupqueue.outbox.old_snapshots import find_old_snapshot
from groupqueue.queues import Queue
from groupqueue.reports.problems import Problem, Severity, find_problems
from groupqueue.reports.problems.wording import expand_commands
from groupqueue.transport.connections import SHARED_CACHE_HINT, shares_default_cache
from groupqueue.transport.diagnostics import doctor
from groupqueue.transport.diagnostics.preflight import CHECK_IDS, Finding
from groupqueue.transport.diagnostics.tls_mismatch import get_scheme_hint
from groupqueue.transport.shard_placement import Placement, get_placement

MAX_FAULTS_SHOWN = 50

_FAULT_COLUMNS = ("level", "fault", "location", "description")


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The results of checking one queue."""

    queue: str
    findings: Sequence[Finding | Problem] = ()
    """Problems with the server, followed by those that the admin lists too."""
    audit: IntegrityReport | None = None
    """The result of the data integrity check."""
    repaired: IntegrityReport | None = None
    """The faults that were repaired before the final integrity check."""
    error: str = ""
    """The error that prevented the checks from completing."""
    placement: Placement | None = None
    """The distribution of shards over nodes, for a queue on a cluster."""
    warnings: tuple[str, ...] = ()
    """Warnings about failures to record the repair in the audit log."""

    @property
    def faults(self) -> tuple[Fault, ...]:
        """The faults found in the queue's data."""
        return self.audit.faults if self.audit else ()

    @property
    def repairable(self) -> int:
        """The number of faults that can be repaired."""
        return sum(fault.is_repairable for fault in self.faults)

    @property
    def is_incomplete(self) -> bool:
        """Whether the integrity check ended early and may have missed faults."""
        return self.audit is not None and not self.audit.is_complete

    def count(self, level: Level) -> int:
        """Return the number of findings and faults with the given level."""
        finding_count = sum(finding.level == level for finding in self.findings)
        silenced = conf.get_config(self.queue).silenced_problems
        return finding_count + sum(f.level == level and f.code not in silenced for f in self.faults)


def check(queue: Queue) -> Report:
    """Check the queue's server and data without repairing anything."""
    view = queue.partial()
    findings: list[Finding | Problem] = []
    audit, placement, outbox = None, None, get_backlog(queue.name)
    try:
        findings += _check_databases(queue.name)
        findings += _check_servers(queue.name)
        findings += _check_cache(queue.name)
        audit = _audit(view)
        faults = audit.faults if audit else ()
        placement = get_placement(queue.name)
        findings += [*_check_shards(queue.shards, faults), *_check_placement(queue, placement)]
        is_readable = not any(fault.code == "wrong-type" for fault in faults)
        problems = find_problems(view, view.snapshot(limit=1) if is_readable else None, outbox)
        failure = describe_skipped(view.skipped) if view.skipped else ""
    except GroupQueueError as error:
        problems = find_problems(view, None, outbox, error=_describe_error(queue.name, error))
        failure = str(error)
    if any(finding.id == "memory" for finding in findings):  # These also measure the results.
        problems = [problem for problem in problems if problem.id != "memory"]
    silenced = conf.get_config(queue.name).silenced_problems
    return Report(
        queue=queue.name,
        findings=[finding for finding in (*findings, *problems) if finding.id not in silenced],
        audit=audit,
        error=failure,
        placement=placement,
    )


def _describe_error(queue: str, error: GroupQueueError) -> str:
    hint = get_scheme_hint(conf.get_config(queue).connection, error)
    return f"{str(error).removesuffix('.')}. {hint}" if hint else str(error)


def _audit(queue: Queue) -> IntegrityReport | None:
    """Check the integrity of the queue's data.

    The check is skipped during resharding, because migrating groups would appear to be corrupt.
    """
    try:
        return queue.check_integrity()
    except ServerUnavailable:
        if queue.shards.layout.is_changing:
            return None
        raise


def _check_servers(queue: str) -> Iterator[Finding | Problem]:
    for finding in doctor.check_queue(queue):
        if conf.is_silenced(CHECK_IDS.get(finding.id, "")):
            continue
        # Nothing is lost, and managed services often have no append-only file.
        is_notice = finding.id == "snapshots-only"
        yield Problem(finding.id, "notice", finding.text, finding.hint) if is_notice else finding


def _check_cache(queue: str) -> Iterator[Problem]:
    if shares_default_cache(queue) and not conf.is_silenced("W005"):
        text = "the queue shares its Redis database with the 'default' cache"
        hint = f"cache.clear() deletes the queue's data too. {SHARED_CACHE_HINT}"
        yield Problem("shared-cache", "notice", text, hint)


def _check_databases(queue: str) -> Iterator[Problem]:
    for using in get_outbox_databases(queue):
        if text := find_old_snapshot(using):
            level: Severity = "warning" if find_old_snapshot(using, allow_backup=True) else "notice"
            hint = (
                "Publishing and relaying get slower until it ends and the tables are vacuumed. End"
                " it unless it is a backup or report that will finish soon."
            )
            yield Problem("old-snapshot", level, f"database {using!r}: {text}", hint)


def _check_shards(shards: Shards, faults: Sequence[Fault]) -> Iterator[Finding]:
    layout = shards.layout
    command = shards.reshard_command.removeprefix("manage.py ")
    if any(fault.code == "wrong-shard" for fault in faults):
        text = "some groups are in the wrong shard, so their messages may be delivered out of order"
        hint = (
            "The messages may have been published by an earlier version of groupqueue or by"
            f" another program. Set SHARDS to {layout.shards} in every process, then run"
            f" `{command}` to move the groups."
        )
        yield Finding("wrong-shard", "warning", text, hint)


def _check_placement(queue: Queue, placement: Placement | None) -> Iterator[Finding]:
    if placement is None or queue.shards.layout.in_use == 1:  # One shard can only use one node.
        return
    if unused := [node for node, shards in placement.shards_by_primary.items() if not shards]:
        hint = "Move the hash slots of some shards to these primaries."
        if needed := placement.shards_needed:
            hint = f"To use every primary, reshard to at least {needed} shards or move hash slots."
        text = f"these primaries hold none of this queue's shards: {', '.join(unused)}"
        yield Finding("unused-primaries", "warning", text, hint)


def repair(queue: Queue, report: Report) -> Report:
    """Repair faults where possible, then check the data again."""
    if not report.repairable:
        return report
    try:
        repaired = queue.repair()
        report = replace(report, repaired=repaired)
        if repaired.total:
            result = ActionResult("ok", f"Faults repaired: {repaired.total:,}.")
            result = get_action_context(queue, "doctor").record(result)
            report = replace(report, warnings=result.warnings)
        return replace(report, audit=queue.check_integrity())
    except GroupQueueError as error:
        return replace(report, error=str(error))


def get_prompt(reports: Sequence[Report]) -> str:
    """Return the confirmation prompt, or an empty string if there is nothing to repair."""
    parts = [
        f"{report.repairable:,}{' or more' if report.is_incomplete else ''} in queue {report.queue}"
        for report in reports
        if report.repairable
    ]
    return f"Repair the faults ({', '.join(parts)})?" if parts else ""


def get_output(reports: Sequence[Report], options: Options) -> Output:
    """Return the output and exit code for the reports."""
    levels: tuple[Level, ...] = ("error", "warning")
    fail_levels: tuple[Level, ...] = levels[: levels.index(options["fail_level"]) + 1]
    failing = [
        report.queue
        for report in reports
        if any(map(report.count, fail_levels)) or (report.is_incomplete and not report.error)
    ]
    unchecked = [report.queue for report in reports if report.error]
    problem = "; ".join(
        f"{label} {', '.join(names)}"
        for label, names in (
            ("could not check queues:", unchecked),
            ("problems found in queues:", failing),
        )
        if names
    )
    return Output(
        document={"queues": [_report_to_dict(report) for report in reports]},
        text=format_reports(reports),
        warnings=tuple(warning for report in reports for warning in report.warnings),
        error=problem,
        exit_code=EXIT_UNAVAILABLE if unchecked else EXIT_EXCEEDED if failing else 0,
    )


def format_reports(reports: Sequence[Report]) -> str:
    """Format the reports as text."""
    return "\n\n".join(_format_report(report) for report in reports)


def add_arguments(parser: CommandParser) -> None:
    """Add the arguments of the subcommand."""
    parser.add_argument(
        "queues", nargs="*", metavar="QUEUE", help="Queues to check (default: all)."
    )
    parser.add_argument("--repair", action="store_true", help="Repair faults where possible.")
    parser.add_argument("--yes", action="store_true", help="Do not prompt for confirmation.")
    parser.add_argument(
        "--fail-level",
        choices=("error", "warning"),
        default="error",
        help="Exit with status 4 if a problem of at least this severity is found (default: error).",
    )


def _report_to_dict(report: Report) -> dict[str, Any]:
    audit = report.audit or IntegrityReport((), 0, 0, is_complete=False)
    findings = [
        {name: getattr(finding, name) for name in Finding._fields} for finding in report.findings
    ]
    return {
        "queue": report.queue,
        "server": [finding for finding in findings if finding["level"] != "notice"],
        "notices": [finding for finding in findings if finding["level"] == "notice"],
        "faults": [json_output.fault_to_dict(fault) for fault in audit.faults],
        "groups": audit.groups,
        "complete": audit.is_complete,
        "mended": [json_output.fault_to_dict(fault) for fault in report.repaired.faults]
        if report.repaired
        else [],
        "mended_total": report.repaired.total if report.repaired else 0,
        "trouble": report.error,
        **({"placement": report.placement.shards_by_primary} if report.placement else {}),
    }


def _format_report(report: Report) -> str:
    parts = [f"queue {report.queue}"]
    if report.placement:
        rows = [
            (printable(node), len(shards), ", ".join(map(str, shards)) or output.EMPTY_VALUE)
            for node, shards in report.placement.shards_by_primary.items()
        ]
        parts.append(output.table(("primary", "count", "shards"), rows))
    for finding in report.findings:
        text = printable(f"{finding.text}. {expand_commands(finding.hint)}")
        parts.append(f"{finding.level}: {text} [{finding.id}]")
    if report.repaired and report.repaired.total:
        parts.append(
            f"faults repaired: {report.repaired.total:,}\n{_fault_table(report.repaired.faults)}"
        )
    if report.audit:
        parts.append(_format_audit(report.audit))
    if report.error:
        parts.append(f"check failed: {printable(report.error)}")
    elif not (report.findings or report.faults):
        is_complete = report.audit is not None and report.audit.is_complete
        parts.append("no problems found" + ("" if is_complete else " in the part that was checked"))
    return "\n".join(parts)


def _format_audit(audit: IntegrityReport) -> str:
    text = f"non-empty groups checked: {audit.groups:,}"
    if audit.faults:
        text += f"\n{_fault_table(audit.faults)}"
    if audit.total > len(audit.faults):
        text += f"\n{audit.total:,} faults in total"
    if not audit.is_complete:
        text += "\nthe check was incomplete, so there may be more faults"
    return text


def _fault_table(faults: Sequence[Fault]) -> str:
    rows = [
        (
            fault.level,
            fault.code,
            f"{fault.subject} {output.identifier(fault.name)}".strip()
            + ("" if fault.shard is None else f" in shard {fault.shard}"),
            output.excerpt(fault.text, 120),
        )
        for fault in faults[:MAX_FAULTS_SHOWN]
    ]
    table = output.table(_FAULT_COLUMNS, rows)
    omitted = len(faults) - MAX_FAULTS_SHOWN
    return table if omitted <= 0 else f"{table}\nand {omitted:,} more (use --json to list them)"
