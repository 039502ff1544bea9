"""The Bulk actions page, which shows the progress of bulk jobs."""

from __future__ import annotations

from dataclasses import replace

from django.utils.translation import gettext as _

from groupqueue.actions.bulk import describe_job
from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Button, Column, Row, Table, numeric
from groupqueue.admin.formatting import Cell
from groupqueue.admin.request_state import PageContext
from groupqueue.core.operations.bulk_jobs import JobView


def get_blocks(context: PageContext) -> list[Block]:
    """Return a table of recent bulk jobs."""
    table = Table(
        id="jobs",
        caption=_("Bulk actions, newest first"),
        columns=(
            Column(_("Bulk action")),
            Column(_("State")),
            numeric(_("Progress")),
            numeric(_("Succeeded")),
            numeric(_("Failed again")),
            numeric(_("Pending")),
            Column(_("Error")),
            Column(_("User")),
            numeric(_("Submitted")),
        ),
        rows=[_row(job, context) for job in reversed(context.queue.jobs())],
        empty=_(
            "No bulk actions. Start one from Errors, Dead letters, or a task's or topic's page."
        ),
    )
    return [table]


def _row(job: JobView, context: PageContext) -> Row:
    states = {
        "waiting": _("waiting for a worker"),
        "running": _("running"),
        "stopped": _("stopped"),
        "done": _("done"),
        "failed": _("failed"),
    }
    request = job.request
    cells = (
        Cell(states.get(job.state, job.state), badge=f"badge {job.state}"),
        Cell(
            f"{formatting.format_number(job.done)} / {formatting.format_number(job.total)}",
            style="number",
        ),
        formatting.count(job.handled),
        formatting.count(job.failed_again, warn=True),
        formatting.count(job.waiting),
        Cell(formatting.escape_lines(job.error), style="long-text"),  # It may end with advice.
        formatting.plain(request.user if request else ""),
        formatting.ago(job.since),
    )
    buttons: tuple[Button, ...] = ()
    if job.ended is None and context.permissions.act_in_bulk:
        buttons = (
            Button(
                action="stop-job",
                label=_("Stop"),
                description=_("Stop this job without undoing its changes"),
                hidden={"job": job.id, "back": "jobs"},
            ),
        )
    heading = formatting.action_text(describe_job(request) if request else _("unknown"))
    if request and request.kind == "cancel":  # That page has the button to resume the topic.
        heading = replace(heading, link=context.url("topic", topic=request.filter.topic))
    return Row(heading, cells, buttons)
