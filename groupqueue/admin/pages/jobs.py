"""What do workers carry out for operators, and how far are they?"""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Button, Column, Row, Table, numeric
from groupqueue.admin.context import Visit
from groupqueue.admin.filters import job_name
from groupqueue.admin.formatting import Cell
from groupqueue.core.operations.bulk_jobs import JobView


def blocks(visit: Visit) -> list[Block]:
    """Return the last jobs, newest first."""
    table = Table(
        id="jobs",
        caption=_("Jobs that workers carry out, newest first"),
        columns=(
            Column(_("Job")),
            Column(_("State")),
            numeric(_("Done")),
            numeric(_("Handled since")),
            numeric(_("Failed again")),
            numeric(_("Not tried yet")),
            Column(_("Error")),
            Column(_("Who")),
            numeric(_("Asked for")),
        ),
        rows=[_row(job, visit) for job in reversed(visit.source.jobs())],
        empty=_("There are no jobs. Errors and dead letters have buttons that begin one."),
    )
    return [table]


def _row(job: JobView, visit: Visit) -> Row:
    states = {
        "waiting": _("waits for a worker"),
        "running": _("running"),
        "stopped": _("stopped"),
        "done": _("done"),
        "failed": _("failed"),
    }
    asked = job.asked
    cells = (
        Cell(states.get(job.state, job.state), badge=f"badge {job.state}"),
        Cell(f"{formatting.grouped(job.done)} / {formatting.grouped(job.total)}", style="number"),
        formatting.count(job.handled),
        formatting.count(job.failed_again, alarming=True),
        formatting.count(job.waiting),
        formatting.prose(job.error),
        formatting.plain(asked.who if asked else ""),
        formatting.ago(job.since),
    )
    buttons: tuple[Button, ...] = ()
    if job.ended is None and visit.rights.act_in_bulk:
        buttons = (
            Button(
                action="stop-job",
                label=_("Stop"),
                description=_("Stop this job; what it has done stays done"),
                hidden={"job": job.id, "back": "jobs"},
            ),
        )
    return Row(formatting.prose(job_name(asked) if asked else _("unknown")), cells, buttons)
