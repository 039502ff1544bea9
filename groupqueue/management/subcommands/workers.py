"""The `workers` subcommand, which lists workers and the calls that they are running."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from django.core.management.base import CommandParser

from groupqueue.common.time_formats import format_duration
from groupqueue.core import json_output
from groupqueue.core.inspection.running_calls import (
    STACK_AFTER_SECONDS,
    CallReport,
    RunningCall,
    read_reports,
)
from groupqueue.core.inspection.snapshot import Snapshot, WorkerView
from groupqueue.core.inspection.worker_status import get_state, is_unresponsive
from groupqueue.management import output
from groupqueue.management.base import EXIT_NOT_DONE, Options, Output, Subcommand, allow_partial
from groupqueue.management.output import EMPTY_VALUE, Cell, excerpt, group_name, identifier
from groupqueue.management.tables import NAME_COLUMN
from groupqueue.queues import Queue

MAX_GROUPS_SHOWN = 3

_WORKER_FIELDS = ("name", "host", "pid", "state", "processed", "failed")


@allow_partial
def workers(queue: Queue, options: Options) -> Output:
    """List workers, their running calls and the stacks of long-running calls."""
    snapshot, worker_id = queue.snapshot(limit=1), options["worker"] or ""
    reports = queue.run(read_reports(queue.shards, snapshot, worker_id))
    document = {
        "worker_count": snapshot.worker_count,
        "workers": [
            json_output.to_dict(worker)
            | json_output.to_dict(report)
            | {"state": get_state(worker, snapshot), "is_complete": report.is_complete}
            for worker, report in reports
        ],
    }
    if worker_id and not reports:
        error = f"Worker {identifier(worker_id)} is not listed."
        return Output(document=document, text="", error=error, exit_code=EXIT_NOT_DONE)
    sections = [format_workers([worker for worker, _ in reports], snapshot)]
    for worker, report in reports:
        sections += _format_report(worker, report, snapshot, is_selected=bool(worker_id))
    return Output(document=document, text="\n\n".join(sections))


def format_workers(listed: Sequence[WorkerView], snapshot: Snapshot) -> str:
    """Return a table of workers, with a note if the snapshot doesn't have all of them."""
    text = output.table(
        ("worker", *_WORKER_FIELDS, "last seen", "longest running"),
        [_worker_row(worker, snapshot) for worker in listed],
        empty="no workers" if snapshot.has_worker_registry else "workers unknown",
    )
    shown, count = len(snapshot.workers), snapshot.worker_count
    if not snapshot.has_worker_registry:
        return f"{text}\nworker data may be incomplete or outdated while shard 0 is unavailable"
    if count > shown:
        return f"{text}\nshowing {shown:,} of {count:,} workers, oldest heartbeat first"
    return text


def _worker_row(worker: WorkerView, snapshot: Snapshot) -> tuple[Cell, ...]:
    values = {**worker.fields, "state": get_state(worker, snapshot)}
    texts = [excerpt(values.get(name, ""), 30) or EMPTY_VALUE for name in _WORKER_FIELDS]
    longest = EMPTY_VALUE
    if worker.running and not is_unresponsive(worker):
        first = worker.running[0]
        duration = format_duration((worker.seen_at - first.since).total_seconds())
        longest = f"{identifier(first.name)} in {group_name(first.group)}, {duration}"
    return (
        identifier(worker.id),
        *texts[:-2],
        *(int(text) if text.isdecimal() else text for text in texts[-2:]),
        f"{format_duration(worker.silent_seconds)} ago",
        longest,
    )


def _format_report(
    worker: WorkerView, report: CallReport, snapshot: Snapshot, *, is_selected: bool
) -> Iterator[str]:
    if not (report.calls or report.call_count):
        return
    is_lost = worker in snapshot.lost_workers
    when = "when it died" if report.is_final else "at its last heartbeat"
    lines = [f"{identifier(worker.id)}{' (lost)' if is_lost else ''} was running, {when}:"]
    limit = None if is_selected or is_lost else MAX_GROUPS_SHOWN
    rows = [
        (
            identifier(call.name) or EMPTY_VALUE,
            call.messages or EMPTY_VALUE,
            format_duration(call.seconds),
            format_groups(call, limit),
        )
        for call in report.calls
    ]
    lines.append(output.table((NAME_COLUMN, "messages", "running for", "groups"), rows))
    if report.call_count is None and not report.is_complete:
        lines.append("only the longest-running messages are known")
    elif (report.call_count or 0) > len(rows):
        hint = "" if rows or is_selected else "; pass the worker's id to see them"
        lines.append(f"showing {len(rows):,} of {report.call_count:,} calls{hint}")
    yield "\n".join(filter(None, lines))
    by_stack: dict[str, list[RunningCall]] = {}
    for call in report.calls:
        if call.stack or call.seconds > STACK_AFTER_SECONDS:
            by_stack.setdefault(call.format_stack() or "no stack was reported", []).append(call)
    for stack, (first, *others) in by_stack.items():
        title = f"{identifier(first.name)} in {format_groups(first, 1)}"
        suffix = f", and {output.pluralize(len(others), 'other call')}" if others else ""
        yield f"{title}{suffix}:\n{stack}".replace("\n", "\n  ")


def format_groups(call: RunningCall, limit: int | None) -> str:
    """List the first groups of a call, and count the others."""
    shown = call.groups[:limit]
    omitted = call.group_count - len(shown)
    return ", ".join(map(group_name, shown)) + (f" and {omitted:,} more" if omitted > 0 else "")


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument("worker", nargs="?", metavar="WORKER", help="Show only this worker.")


WORKERS = Subcommand(
    name="workers",
    help="List workers and the calls that they are running.",
    handle=workers,
    add_arguments=_add_arguments,
)
