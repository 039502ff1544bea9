"""The page that lists a queue's workers and the calls that they are running."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import PurePath

from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Column, Controls, Notice, Row, Table, Text, numeric
from groupqueue.admin.formatting import Cell
from groupqueue.admin.pagination import get_start, paginate
from groupqueue.admin.payload_display import bare_call_cell, call_cell
from groupqueue.admin.request_state import PageContext
from groupqueue.common.time_formats import format_exact_time
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.inspection.running_calls import (
    STACK_AFTER_SECONDS,
    CallReport,
    read_reports,
)
from groupqueue.core.inspection.running_tasks import WorkerCall, read_running_tasks
from groupqueue.core.inspection.snapshot import Snapshot, WorkerView
from groupqueue.core.inspection.snapshot_merging import read_snapshot
from groupqueue.core.inspection.stored_messages import StoredMessage
from groupqueue.core.inspection.totals import get_totals
from groupqueue.core.inspection.worker_status import get_state, is_unresponsive

WORKERS_PER_PAGE = 50
# These limits don't apply to the page of a single worker.
MAX_CALLS_SHOWN = 50
MAX_GROUPS_SHOWN = 5

Reports = Sequence[tuple[WorkerView, CallReport]]


def get_blocks(context: PageContext) -> list[Block]:
    """Return the workers, their calls and the stacks of long-running calls."""
    queue = context.queue
    worker_id = context.params.get("worker", "")
    snapshot = queue.run(read_snapshot(queue.shards, 1, queue.skipped, only="none"))
    context.totals.append(get_totals(snapshot))  # For the counts on the tabs.
    limit = None if worker_id else MAX_CALLS_SHOWN
    reports = queue.run(read_reports(queue.shards, snapshot, worker_id, limit=limit))
    blocks: list[Block] = [_workers_table(reports, snapshot, context)]
    if worker_id:
        links = [Cell(_("Show all workers"), link=context.url("workers"))]
        blocks.insert(0, Controls(buttons=(), links=links))
    if any(get_state(worker, snapshot) == "unresponsive" for worker, _report in reports):
        text = _(
            "An unresponsive worker may have been killed, may be frozen, or may be unable to reach"
            " Redis."
        )
        details = [
            _("The messages it was handling will be delivered again when its leases expire.")
        ]
        blocks.insert(0, Notice(text=text, details=details))
    if not worker_id:  # A silent worker's calls may have ended, so only its own page lists them.
        reports = [
            (worker, report) for worker, report in reports if not _is_silent(worker, snapshot)
        ]
    if reports:
        blocks += call_blocks(reports, snapshot, context)
    return blocks


def _is_silent(worker: WorkerView, snapshot: Snapshot) -> bool:
    return get_state(worker, snapshot) == "lost" or is_unresponsive(worker)


def _may_have_uncounted_calls(report: CallReport) -> bool:
    """Return whether a worker cut its list of calls, and is too old to report their number."""
    return report.call_count is None and not report.is_complete


# Workers ----------------------------------------------------------------------------------


def _workers_table(reports: Reports, snapshot: Snapshot, context: PageContext) -> Table:
    notes = []
    if not snapshot.has_worker_registry:
        empty = _("Workers can't be listed while shard 0 is unavailable.")
    elif context.params.get("worker"):
        empty = _("This worker is not listed. It may have exited.")
    else:
        empty = _(
            "No workers are running for this queue. Start one with: manage.py run_group_workers"
        )
        if reports and not snapshot.workers:  # The table has rows, but only for lost workers.
            notes.append(empty)
    if snapshot.worker_count > len(snapshot.workers):
        notes.append(
            _("Listing the %(shown)s of %(total)s workers that have the oldest heartbeats.")
            % _format_counts(len(snapshot.workers), snapshot.worker_count)
        )
    if any(_is_silent(worker, snapshot) for worker, _report in reports):
        notes.append(
            _(
                "A lost worker died or stopped sending heartbeats in the last hour. The groups"
                " under a lost or unresponsive worker are the last that it was known to be running."
            )
        )
    start = get_start(context)
    shown = _sort_reports(reports, snapshot)[start : start + WORKERS_PER_PAGE]
    table = Table(
        id="workers",
        caption=_("Workers"),
        columns=(
            Column(_("Worker")),
            Column(_("State")),
            Column(_("Host")),
            numeric(_("Process")),
            Column(_("Queues")),
            numeric(_("Last heartbeat")),
            numeric(_("Calls")),
            numeric(_("Concurrency")),
            numeric(_("Processed")),
            numeric(_("Failed")),
        ),
        rows=[_worker_row(worker, report, snapshot, context) for worker, report in shown],
        note=" ".join(notes),
        empty=empty,
    )
    return paginate(table, context, "workers", size=WORKERS_PER_PAGE, total=len(reports))


def _sort_reports(reports: Reports, snapshot: Snapshot) -> Reports:
    """Put silent workers first, starting with the most recently seen."""

    def sort_key(item: tuple[WorkerView, CallReport]) -> tuple[int, float | str]:
        worker, _report = item
        if _is_silent(worker, snapshot):
            return 0, worker.silent_seconds
        return 1, worker.id  # Active workers keep their places between refreshes.

    return sorted(reports, key=sort_key)


def _worker_row(
    worker: WorkerView, report: CallReport, snapshot: Snapshot, context: PageContext
) -> Row:
    fields = worker.fields
    link = context.url("workers", worker=worker.id)
    age = _("%(time)s ago") % {"time": formatting.format_duration(worker.silent_seconds)}
    count = formatting.count(report.call_count or len(report.calls), link=link)
    if _may_have_uncounted_calls(report):
        count = replace(count, text=f"{count.text}+")
    cells = (
        _state_cell(get_state(worker, snapshot)),
        formatting.plain(fields.get("host", "")),
        replace(formatting.plain(fields.get("pid", "")), style="number"),
        formatting.plain(fields.get("queues", "")),
        Cell(age, format_exact_time(worker.seen_at), "number"),
        count,
        *(_number_cell(fields.get(name, "")) for name in ("concurrency", "processed", "failed")),
    )
    samples = []
    if _is_silent(worker, snapshot):
        samples = [context.group_cell(group) for group in report.groups[:MAX_GROUPS_SHOWN]]
        if len(samples) < len(report.groups) or not report.is_complete:
            samples.append(Cell(_("More groups"), link=link))
    return Row(formatting.identifier(worker.id, link=link), cells, samples=samples)


def _state_cell(state: str) -> Cell:
    cells = {
        "lost": Cell(_("lost"), badge="badge halted"),
        "unresponsive": Cell(_("unresponsive"), badge="badge halted"),
        "unknown": Cell(_("unknown"), style="quiet"),
    }
    return cells.get(state, formatting.plain(state))


def _number_cell(text: str) -> Cell:
    """Return a cell for a numeric field, which other versions of groupqueue may fill with text."""
    if text.isdecimal():
        return formatting.count(int(text))
    return replace(formatting.plain(text), style="number quiet")


# Calls ------------------------------------------------------------------------------------


def call_blocks(
    reports: Reports, snapshot: Snapshot, context: PageContext, max_calls: int | None = None
) -> Iterator[Block]:
    """Yield a table of the calls in one or more reports, followed by their stacks."""
    running = [WorkerCall(worker, call) for worker, report in reports for call in report.calls]
    running.sort(key=lambda item: item.call.seconds, reverse=True)
    if not context.params.get("worker"):
        limit = max_calls or MAX_CALLS_SHOWN
        running = running[:limit]
    stacks: dict[str, Text] = {}
    codec = conf.get_config(context.queue_name).codec
    messages = context.queue.run(read_running_tasks(context.queue.shards, codec, running))
    rows = [
        _call_row(item, messages.get(index), stacks, context) for index, item in enumerate(running)
    ]
    notes = []
    total = sum(report.call_count or len(report.calls) for _worker, report in reports)
    if total > len(rows):
        notes.append(_("Showing %(shown)s of %(total)s calls.") % _format_counts(len(rows), total))
        if len(reports) > 1:
            notes.append(_("Select a worker to see more of its calls."))
    if any(_may_have_uncounted_calls(report) for _worker, report in reports):
        notes.append(_("Some workers report only their longest-running messages."))
    # Only a silent worker's own page lists its calls, so the first report decides the caption.
    first_worker, first_report = reports[0]
    if first_report.is_final:
        caption = _("Calls that were running when the worker died")
    elif _is_silent(first_worker, snapshot):
        caption = _("Calls that were running at the last heartbeat")
    else:
        caption = _("Running calls")
        notes.append(_("Calls are as of the last heartbeat. Stacks are shown after a minute."))
        if sum(item.call.topic in TASK_TOPICS for item in running) > len(messages):
            notes.append(_("Tasks that have ended since then are shown without arguments."))
    yield Table(
        id="calls",
        caption=caption,
        columns=(
            Column(_("Call")),
            Column(_("Group")),
            numeric(pgettext("in a queue", "Messages")),
            numeric(_("Running for")),
            Column(_("Progress")),
            Column(_("Worker")),
            Column(_("Stack")),
        ),
        rows=rows,
        note=" ".join(notes),
        empty="" if total else _("No calls."),
    )
    yield from stacks.values()


def _call_row(
    item: WorkerCall, message: StoredMessage | None, stacks: dict[str, Text], context: PageContext
) -> Row:
    """Return the row for a call, and add its stack to `stacks` unless it is already there."""
    worker, call = item
    link = context.url("workers", worker=worker.id)
    limit = None if context.params.get("worker") else MAX_GROUPS_SHOWN
    groups = [context.group_cell(group) for group in call.groups[:limit]]
    if not groups:
        groups = [formatting.plain("")]
    omitted = call.group_count - len(groups)
    if omitted > 0:
        groups.append(Cell(_("and %s more") % formatting.format_number(omitted), link=link))
    topic = context.topic_cell(call.name)
    header = bare_call_cell(call.topic, call.name, context)
    if message:
        message_link = context.message_cell(message.id, call.groups[0]).link
        header = call_cell(message, context, link=message_link)
    is_slow = call.seconds > STACK_AFTER_SECONDS
    location = Cell(_("not reported") if is_slow else formatting.EMPTY_VALUE, style="quiet")
    if text := call.format_stack():
        caption = _("Stack of %(topic)s (innermost call last)") % {"topic": topic.text}
        block = stacks.setdefault(text, Text(id=f"stack-{len(stacks)}", caption=caption, text=text))
        frame = call.stack[-1]
        location = formatting.plain(f"{PurePath(frame.file).name}:{frame.line} {frame.function}")
        location = replace(location, link=f"#{block.id}")
    cells = (
        groups[0],
        _number_cell(str(call.messages or "")),
        formatting.duration(call.seconds, warn=is_slow),
        formatting.plain("") if call.done is None else formatting.progress(call.done, call.total),
        formatting.identifier(worker.id, link=link),
        location,
    )
    return Row(header, cells, samples=groups[1:])


def _format_counts(shown: int, total: int) -> dict[str, str]:
    return {"shown": formatting.format_number(shown), "total": formatting.format_number(total)}
