"""The `schedule` subcommand, which lists periodic schedules or runs one now."""

from __future__ import annotations

from django.core.management.base import CommandParser

from groupqueue.actions import scheduled_messages
from groupqueue.common.command_lines import format_command_line
from groupqueue.common.time_formats import format_time
from groupqueue.core import json_output
from groupqueue.core.periodic_schedules import ScheduleStatus
from groupqueue.management import output
from groupqueue.management.base import (
    Options,
    Output,
    Subcommand,
    allow_partial,
    get_action_context,
    render_result,
)
from groupqueue.management.output import EMPTY_VALUE, identifier
from groupqueue.periodic import HALTED_HINT, upcoming
from groupqueue.queues import Queue
from groupqueue.reports.glossary import SKIPPED_TICKS
from groupqueue.reports.last_runs import read_last_runs

_COLUMNS = (
    "topic",
    "group",
    "schedule",
    "next",
    "last",
    "last tick",
    "state",
    "backlog",
    "last run",
)


def schedule(queue: Queue, options: Options) -> Output:
    """List the schedules in order of their next run, or publish a periodic message now."""
    if options["run"] is not None:
        context = get_action_context(queue, "schedule", options["comment"])
        return render_result(scheduled_messages.run_periodic(context, options["run"]))
    return _list_schedules(queue, options)


@allow_partial
def _list_schedules(queue: Queue, _: Options) -> Output:
    statuses = upcoming(queue)
    last_runs = read_last_runs(queue, statuses)
    rows = [(*_row(status), last_runs.get(status.topic, EMPTY_VALUE)) for status in statuses]
    documents = [
        json_output.to_dict(status) | {"last_run": last_runs.get(status.topic)}
        for status in statuses
    ]
    text = output.table(_COLUMNS, rows, empty="no periodic messages")
    if halted := [status for status in statuses if status.state == "halted"]:
        names = ", ".join(identifier(status.topic) for status in halted)
        text += f"\n\nHalted: {names}. {HALTED_HINT}"
        for group in dict.fromkeys(status.group for status in halted):
            text += f"\n  {format_command_line(queue.name, 'retry', group)}"
    return Output(
        document={"schedules": documents},
        text=text,
    )


def _row(status: ScheduleStatus) -> tuple[str, ...]:
    return (
        identifier(status.topic),
        identifier(status.group),
        status.times,
        format_time(status.next_at) or EMPTY_VALUE,
        format_time(status.last_at) or EMPTY_VALUE,
        str(SKIPPED_TICKS.get(status.became, status.became)) or EMPTY_VALUE,
        status.state,
        EMPTY_VALUE if status.backlog is None else f"{status.backlog:,}",
    )


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "--run", metavar="TOPIC", help="Publish the periodic message for this topic now."
    )


SCHEDULE = Subcommand(
    name="schedule",
    help="List periodic schedules, or run one now.",
    handle=schedule,
    add_arguments=_add_arguments,
)
