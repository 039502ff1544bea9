"""Who serves a queue, and what is each worker at?"""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Column, Row, Table, numeric
from groupqueue.admin.context import Visit
from groupqueue.admin.formatting import Cell
from groupqueue.core.inspection.snapshot import WorkerView
from groupqueue.core.text import printable

# Three heartbeats of a worker.
SILENT_AFTER_SECONDS = 15.0


def blocks(visit: Visit) -> list[Block]:
    """Return the table of workers."""
    snapshot = visit.source.snapshot(limit=1)
    note = ""
    if snapshot.worker_count > len(snapshot.workers):
        note = _("%(shown)s of %(total)s workers are shown, the longest silent first.") % {
            "shown": formatting.grouped(len(snapshot.workers)),
            "total": formatting.grouped(snapshot.worker_count),
        }
    empty = _("No worker serves this queue. Start one with: manage.py run_group_workers")
    if not snapshot.has_worker_registry:
        empty = _("The workers are unknown while shard 0 is unavailable.")
    table = Table(
        id="workers",
        caption=_("Workers"),
        columns=(
            Column(_("Worker")),
            Column(_("State")),
            Column(_("Last heartbeat")),
            Column(_("At it for the longest")),
            numeric(_("Processed")),
            numeric(_("Failed")),
            numeric(_("Concurrency")),
            Column(_("Queues")),
            Column(_("Name")),
            Column(_("Host")),
            Column(_("Process")),
        ),
        rows=[_worker(worker, visit) for worker in snapshot.workers],
        note=note,
        empty=empty,
    )
    return [table]


def _worker(worker: WorkerView, visit: Visit) -> Row:
    fields = worker.fields
    silent = worker.silent_seconds > SILENT_AFTER_SECONDS
    heard = _("silent for %(time)s") if silent else _("%(time)s ago")
    cells = (
        formatting.plain(fields.get("state", "")),
        Cell(
            heard % {"time": formatting.humanised(worker.silent_seconds)},
            formatting.exact_time(worker.seen_at),
            badge="badge warning" if silent else "",
        ),
        _longest(worker, visit),
        *(_number(fields.get(name, "")) for name in ("processed", "failed", "concurrency")),
        *(formatting.plain(fields.get(name, "")) for name in ("queues", "name", "host", "pid")),
    )
    return Row(formatting.identifier(worker.id), cells)


def _longest(worker: WorkerView, visit: Visit) -> Cell:
    """Return the message that the worker has been at for the longest, when it last told."""
    if not worker.running:
        return Cell(formatting.NOTHING, style="quiet")
    running = worker.running[0]
    seconds = (worker.seen_at - running.since).total_seconds()
    return Cell(
        f"{formatting.identifier(running.topic).text}, {formatting.humanised(seconds)}",
        "\n".join(f"{printable(each.topic)} {printable(each.group)}" for each in worker.running),
        link=visit.address("group", group=running.group),
    )


def _number(text: str) -> Cell:
    """Return a worker's number as a cell; a worker of another version may have written text."""
    return formatting.count(int(text)) if text.isdecimal() else formatting.plain(text)
