"""The page that lists periodic schedules."""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Button, Column, Notice, Row, Table, numeric
from groupqueue.admin.formatting import Cell
from groupqueue.admin.request_state import PageContext
from groupqueue.core.periodic_schedules import ScheduleStatus
from groupqueue.periodic import upcoming
from groupqueue.reports.glossary import SKIPPED_TICKS
from groupqueue.reports.last_runs import RunState, read_last_runs


def get_blocks(context: PageContext) -> list[Block]:
    """Return a table of the project's schedules, ordered by next run."""
    statuses = upcoming(context.queue)
    last_runs = read_last_runs(context.queue, statuses)
    table = Table(
        id="periodic",
        caption=_("Schedules, next run first"),
        columns=(
            Column(_("Task or topic")),
            Column(_("Next run")),
            Column(_("Schedule")),
            Column(_("Group")),
            Column(_("Last tick")),
            Column(_("Last outcome")),
            Column(_("State")),
            numeric(_("Backlog")),
        ),
        rows=[_row(status, last_runs.get(status.topic), context) for status in statuses],
        empty=_("No tasks or handlers have a schedule."),
    )
    notices = [_halted_notice(status) for status in statuses if status.state == "halted"]
    return [*notices, table]


def _halted_notice(status: ScheduleStatus) -> Notice:
    topic = formatting.identifier(status.topic).text
    hint = _(
        "Resume the group or skip its first message. To keep a schedule running after a failed run,"
        ' declare its handler with on_exhausted="dead_letter".'
    )
    text = _("Schedule “%(topic)s” is halted.") % {"topic": topic}
    return Notice(text=text, details=[hint], style="error")


def _outcome_cell(status: ScheduleStatus, last_run: RunState | None, context: PageContext) -> Cell:
    """Describe the last run, and the last tick if it didn't start a run."""
    runs = {
        "waiting": _("waiting"),
        "running": _("running"),
        "retrying": _("retrying"),
        "failed": _("failed"),
        "succeeded": _("succeeded"),
        "declined": _("declined"),
        "cancelled": _("cancelled"),
        "ended": _("ended"),
        "unknown": _("unknown"),
    }
    skipped = str(SKIPPED_TICKS.get(status.became, ""))  # `became` is the last tick's outcome.
    if last_run is None:
        return formatting.plain(_("not run yet") if status.became == "new" else skipped)
    link = context.message_cell(status.last_id, status.group).link
    if skipped:
        text = _("%(run)s; last tick %(skipped)s") % {"run": runs[last_run], "skipped": skipped}
        return Cell(text, link=link)
    return Cell(runs[last_run], link=link, badge="badge halted" if last_run == "failed" else "")


def _row(status: ScheduleStatus, last_run: RunState | None, context: PageContext) -> Row:
    states = {
        "active": Cell(_("active")),
        "overdue": Cell(_("overdue"), badge="badge warning"),
        "halted": Cell(_("halted"), badge="badge halted"),
        "paused": Cell(_("paused"), badge="badge paused"),
        "unavailable": Cell(_("unavailable"), badge="badge warning"),
    }
    buttons: tuple[Button, ...] = ()
    if context.permissions.act and status.state != "unavailable":
        buttons = (
            Button(
                action="run-now",
                label=_("Run now"),
                description=_("Publish this message now without changing its schedule"),
                hidden={"topic": status.topic, "back": "periodic"},
            ),
        )
    cells = (
        formatting.optional_timestamp(status.next_at),
        formatting.plain(status.times),
        context.group_cell(status.group),
        # A new schedule records the last tick before its creation, although that tick never ran.
        formatting.optional_timestamp(None if status.became == "new" else status.last_at),
        _outcome_cell(status, last_run, context),
        states[status.state],
        formatting.plain("") if status.backlog is None else formatting.count(status.backlog),
    )
    return Row(context.topic_cell(status.topic), cells, buttons)
