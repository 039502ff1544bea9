"""The page that lists a queue's workers and their running handlers."""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Column, Notice, Row, Table, numeric
from groupqueue.admin.formatting import Cell
from groupqueue.admin.request_state import PageContext
from groupqueue.common.time_formats import format_exact_time
from groupqueue.core.inspection.snapshot import Snapshot, WorkerView
from groupqueue.core.inspection.worker_status import is_unresponsive
from groupqueue.core.text_formatting import printable


def get_blocks(context: PageContext) -> list[Block]:
    """Return the tables of registered and lost workers."""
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
    blocks: list[Block] = [
        Table(
            id="workers",
            caption=_("Workers"),
            columns=_columns(),
            rows=[_worker_row(worker, snapshot, context) for worker in snapshot.workers],
            note=note,
            empty=empty,
        )
    ]
    if snapshot.has_worker_registry and any(map(is_unresponsive, snapshot.workers)):
        text = _(
            "An unresponsive worker may have been killed, may be frozen, or may be unable to reach"
            " Redis."
        )
        details = [
            _("The messages it was handling will be delivered again when its leases expire.")
        ]
        blocks.insert(0, Notice(text=text, details=details))
    if snapshot.lost_workers:
        blocks.append(
            Table(
                id="lost-workers",
                caption=_("Workers lost in the last hour"),
                columns=_columns(),
                rows=[_worker_row(worker, snapshot, context) for worker in snapshot.lost_workers],
                note=_(
                    "These workers died or stopped sending heartbeats, and never shut down cleanly."
                ),
            )
        )
    return blocks


def _columns() -> tuple[Column, ...]:
    return (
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
    )


def _worker_row(worker: WorkerView, snapshot: Snapshot, context: PageContext) -> Row:
    fields = worker.fields
    is_stale = is_unresponsive(worker)
    template = _("no heartbeat for %(time)s") if is_stale else _("%(time)s ago")
    cells = (
        _state_cell(worker, snapshot),
        Cell(
            template % {"time": formatting.format_duration(worker.silent_seconds)},
            format_exact_time(worker.seen_at),
        ),
        _longest_running_cell(worker, context),
        *(_number_cell(fields.get(name, "")) for name in ("processed", "failed", "concurrency")),
        *(formatting.plain(fields.get(name, "")) for name in ("queues", "name", "host", "pid")),
    )
    return Row(formatting.identifier(worker.id), cells)


def _state_cell(worker: WorkerView, snapshot: Snapshot) -> Cell:
    if worker in snapshot.lost_workers:
        return Cell(_("lost"), badge="badge halted")
    if not is_unresponsive(worker):
        return formatting.plain(worker.fields.get("state", ""))
    if not snapshot.has_worker_registry:  # Other shards don't receive every heartbeat.
        return Cell(_("unknown"), style="quiet")
    return Cell(_("unresponsive"), badge="badge halted")


def _longest_running_cell(worker: WorkerView, context: PageContext) -> Cell:
    """Return a cell for the worker's longest running delivery as of its last heartbeat."""
    if not worker.running or is_unresponsive(worker):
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
    """Return a cell for a numeric field of a worker.

    Other versions of groupqueue may store text in the field, which is then shown as is.
    """
    return formatting.count(int(text)) if text.isdecimal() else formatting.plain(text)
