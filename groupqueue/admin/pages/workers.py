"""The page that lists a queue's workers and their running handlers."""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Column, Row, Table, numeric
from groupqueue.admin.context import PageContext
from groupqueue.admin.formatting import Cell
from groupqueue.core.inspection.snapshot import WorkerView
from groupqueue.core.text import printable
from groupqueue.time_formats import format_exact_time

# Three heartbeat intervals.
STALE_AFTER_SECONDS = 15.0


def get_blocks(context: PageContext) -> list[Block]:
    """Return the table of workers."""
    snapshot = context.queue.snapshot(limit=1)
    note = ""
    if snapshot.worker_count > len(snapshot.workers):
        note = _("Showing %(shown)s of %(total)s workers, oldest heartbeat first.") % {
            "shown": formatting.format_number(len(snapshot.workers)),
            "total": formatting.format_number(snapshot.worker_count),
        }
    empty = _("No workers are running for this queue. Start one with: manage.py run_group_workers")
    if not snapshot.has_worker_registry:
        empty = _("Workers can't be listed while shard 0 is unavailable.")
    table = Table(
        id="workers",
        caption=_("Workers"),
        columns=(
            Column(_("Worker")),
            Column(_("State")),
            Column(_("Last heartbeat")),
            Column(_("Longest running")),
            numeric(_("Processed")),
            numeric(_("Failed")),
            numeric(_("Concurrency")),
            Column(_("Queues")),
            Column(_("Name")),
            Column(_("Host")),
            Column(_("Process")),
        ),
        rows=[_worker_row(worker, context) for worker in snapshot.workers],
        note=note,
        empty=empty,
    )
    return [table]


def _worker_row(worker: WorkerView, context: PageContext) -> Row:
    fields = worker.fields
    is_stale = worker.silent_seconds > STALE_AFTER_SECONDS
    template = _("no heartbeat for %(time)s") if is_stale else _("%(time)s ago")
    cells = (
        formatting.plain(fields.get("state", "")),
        Cell(
            template % {"time": formatting.format_duration(worker.silent_seconds)},
            format_exact_time(worker.seen_at),
            badge="badge warning" if is_stale else "",
        ),
        _longest_running_cell(worker, context),
        *(_number_cell(fields.get(name, "")) for name in ("processed", "failed", "concurrency")),
        *(formatting.plain(fields.get(name, "")) for name in ("queues", "name", "host", "pid")),
    )
    return Row(formatting.identifier(worker.id), cells)


def _longest_running_cell(worker: WorkerView, context: PageContext) -> Cell:
    """Return a cell for the worker's longest running delivery as of its last heartbeat."""
    if not worker.running:
        return Cell(formatting.EMPTY_VALUE, style="quiet")
    running = worker.running[0]
    seconds = (worker.seen_at - running.since).total_seconds()
    return Cell(
        f"{formatting.identifier(running.name).text}, {formatting.format_duration(seconds)}",
        "\n".join(
            f"{printable(delivery.name)} {printable(delivery.group)}" for delivery in worker.running
        ),
        link=context.url("group", group=running.group),
    )


def _number_cell(text: str) -> Cell:
    """Return a cell for a numeric field, tolerating text stored by other groupqueue versions."""
    return formatting.count(int(text)) if text.isdecimal() else formatting.plain(text)
