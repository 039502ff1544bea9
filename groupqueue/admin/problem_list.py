"""Present the problems of one or more queues as a list."""

from __future__ import annotations

from collections.abc import Sequence

from django.utils.text import capfirst
from django.utils.translation import gettext as _

from groupqueue.admin.components import Button, ProblemList, ProblemRow
from groupqueue.admin.formatting import Cell
from groupqueue.admin.request_state import PageContext
from groupqueue.core.text_formatting import printable
from groupqueue.reports.problems import SEVERITIES, Problem


def problem_list(
    found: Sequence[tuple[PageContext, Sequence[Problem]]], *, buttons: Sequence[Button] = ()
) -> ProblemList:
    """Return a list of each queue's problems, most severe first.

    Further problems of the same kind come last, so that they don't push others out of view.
    """
    labels = {"error": _("Error"), "warning": _("Warning"), "notice": _("Notice")}
    hints = _get_hints()
    first_rows: list[ProblemRow] = []
    further_rows: list[ProblemRow] = []
    for context, problems in found:
        queue = Cell(context.queue_name, link=context.url("now")) if len(found) > 1 else None
        seen_kinds = set()
        for problem in problems:
            row = ProblemRow(
                level=problem.level,
                level_label=labels[problem.level],
                text=str(capfirst(printable(problem.text))),
                hint=printable(hints.get(problem.id, problem.hint)),
                link=context.url(problem.page, **problem.params) if problem.page else "",
                queue=queue,
            )
            if problem.id in seen_kinds:
                further_rows.append(row)
            else:
                first_rows.append(row)
                seen_kinds.add(problem.id)
    empty = _(
        "No problems were found with the messages or workers of %s. The servers' settings and the"
        " stored data aren't checked here: run manage.py group_queues doctor."
    ) % ", ".join(f"“{context.queue_name}”" for context, _problems in found)
    rows = _sort_by_severity(first_rows) + _sort_by_severity(further_rows)
    return ProblemList(rows=rows, empty=empty, buttons=buttons)


def _sort_by_severity(rows: list[ProblemRow]) -> list[ProblemRow]:
    return sorted(rows, key=lambda row: SEVERITIES.index(row.level))


def _get_hints() -> dict[str, str]:
    """Return hints that name the admin's buttons, for problems whose own hints name commands."""
    return {
        "halted": _("Open Errors to see why. Once it's fixed, choose “Retry one” or “Resume all”."),
        "dead-letters": _(
            "Errors counts them by cause. Once that's fixed, choose “Redrive”. That also runs any"
            " messages that an operator has skipped, so its dialog says how to filter those out."
        ),
        "topic-failing": _(
            "Its page shows why. If a service is down, pausing it there keeps the messages"
            " from using up their attempts."
        ),
        "topic-paused": _("Resume it on its page to deliver its messages."),
        "stopped": _(
            "Choose “Start queue” on the dashboard to resume delivery. Running handlers can finish,"
            " and publishing still works."
        ),
        "group-blocked": _(
            "The group's page shows why, and lets you retry the message. If you skip it, its group"
            " continues without it. If such a wait is normal, set retry_for on the task or handler."
        ),
        "group-paused": _(
            "The pause may protect the group, for example so that a failed step doesn't run again."
            " Check its page. If all of its messages should run, choose “Resume” there."
        ),
        "timed-out": _("The group's page shows where it hung. Fix that, or raise its timeout."),
        "schedule-failed": _("Fix the cause, then choose “Redrive” or “Delete” on its page."),
        "outbox-refused": _(
            "Their groups continue without them, so later steps run first. To run them,"
            " choose “Retry” on the Outbox page once their keys have expired, and give each task"
            " and group its own keys. Old and new keys don't match, so a duplicate of an earlier"
            " message can run. If the rejected ones only repeat an event with changed content,"
            " choose “Delete”."
        ),
        # The problem's own hint can quote an error, which SHOW_ERRORS may hide.
        "expired": _(
            "Errors shows those that had failed first. For a deadline that halts the group, use"
            " retry_for. If they never started, raise expires_in or add workers."
        ),
    }
