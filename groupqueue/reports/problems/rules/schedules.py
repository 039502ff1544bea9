"""Problems with periodic schedules."""

from __future__ import annotations

from collections.abc import Iterator

from django.utils.translation import gettext as _

from groupqueue.conf import is_silenced
from groupqueue.core.periodic_schedules import Schedule, ScheduleStatus
from groupqueue.core.text_formatting import printable
from groupqueue.handlers import registered
from groupqueue.reports.problems.base import Problem, warn_if
from groupqueue.reports.problems.evidence import Evidence
from groupqueue.reports.problems.lateness import is_schedule_behind
from groupqueue.reports.problems.wording import (
    format_command,
    format_count,
    format_name,
    format_seconds,
)


def check_schedules(evidence: Evidence) -> Iterator[Problem]:
    """Report schedules that don't run, can't keep up or have failed."""
    for schedule in evidence.schedules.values():
        yield from _check_task(schedule)
    for status in evidence.schedule_statuses:
        yield from _check_ticks(evidence, status)
        yield from _check_last_run(evidence, status)


def _check_task(schedule: Schedule) -> Iterator[Problem]:
    message = schedule.message
    if message is None or is_silenced("W016"):
        return
    check_arguments = registered()[message.topic].check_arguments
    error = check_arguments(message.payload) if check_arguments else ""
    if error:
        text = _("the task of schedule '%s' can't be loaded") % format_name(schedule.topic)
        yield Problem("import-failed", "warning", text, printable(error), "periodic")


def _check_ticks(evidence: Evidence, status: ScheduleStatus) -> Iterator[Problem]:
    fields = {"topic": format_name(status.topic), "count": format_count(status.backlog or 0)}
    params = {"group": status.group}
    if status.state == "halted":
        text = _("schedule '%(topic)s' is halted; messages waiting: %(count)s") % fields
        hint = _(
            "Fix the cause and run %s, or skip the failed message. To keep a schedule running after"
            ' a failed run, declare its handler or task with on_exhausted="dead_letter".'
        ) % format_command(evidence.config.name, "retry", status.group)
        yield Problem("schedule-halted", "warning", text, hint, "group", params)
    elif status.state == "overdue":
        fields["time"] = format_seconds(evidence.seconds_since(status.due_at))
        text = _("schedule '%(topic)s' is overdue by %(time)s") % fields
        hint = _("Start a worker, or check that the workers can import the schedule's module.")
        yield Problem("schedule-overdue", "warning", text, hint, "periodic")
    elif status.state == "active" and not status.due_at:
        text = _("no worker has loaded schedule '%(topic)s'") % fields
        level = warn_if(_may_have_missed_tick(evidence, status))
        hint = _("Start or restart the workers with the code that declares this schedule.")
        yield Problem("schedule-overdue", level, text, hint, "periodic")
    elif is_schedule_behind(evidence, status):
        fields["time"] = format_seconds(evidence.seconds_since(status.oldest_at))
        text = _("schedule '%(topic)s' is %(time)s behind; messages waiting: %(count)s") % fields
        hint = _('Make it faster, run it less often, or set overlap="skip".')
        yield Problem("schedule-behind", "warning", text, hint, "group", params)


def _may_have_missed_tick(evidence: Evidence, status: ScheduleStatus) -> bool:
    since = evidence.unloaded_since.get(status.topic)
    if since is None:  # It couldn't be recorded.
        return True
    first_tick_at = evidence.schedules[status.topic].times.following(since)
    return evidence.seconds_since(first_tick_at) > evidence.config.grace_seconds


def _check_last_run(evidence: Evidence, status: ScheduleStatus) -> Iterator[Problem]:
    for letter in evidence.dead_letters:
        if status.last_id and letter.message.id == status.last_id:
            text = _("the last run of schedule '%(topic)s' failed %(time)s ago") % {
                "topic": format_name(status.topic),
                "time": format_seconds(evidence.seconds_since(letter.died_at)),
            }
            hint = _("Fix the cause, then run %s, or delete that dead letter.")
            hint %= format_command(evidence.config.name, "redrive", letter.entry)
            params = {"id": status.last_id, "group": status.group}
            yield Problem("schedule-failed", "warning", text, hint, "message", params)
            return
