"""The verb for periodic messages: when do they come, and how is one published now?"""

from __future__ import annotations

import datetime

from django.core.management.base import CommandParser
from django.utils import timezone

from groupqueue.core import serializers
from groupqueue.core.schedules import Upcoming
from groupqueue.management import output
from groupqueue.management.base import Options, Output, Subcommand, allow_partial, answered
from groupqueue.management.output import NOTHING, identifier
from groupqueue.periodic import HALTED_HINT, run_now, upcoming
from groupqueue.queues import Queue

_COLUMNS = ("topic", "group", "schedule", "next", "last", "which was", "state", "backlog")


def schedule(queue: Queue, options: Options) -> Output:
    """List the periodic messages, the next one first, or publish one now."""
    if options["run"] is not None:
        message_id = run_now(queue, options["run"]).id
        return answered(
            "ok",
            {"topic": options["run"], "id": message_id},
            ok="published message {id} of {topic}",
        )
    return _list_schedules(queue, options)


@allow_partial
def _list_schedules(queue: Queue, _: Options) -> Output:
    found = upcoming(queue)
    text = output.table(_COLUMNS, [_row(each) for each in found], empty="no periodic messages")
    if halted := [identifier(status.topic) for status in found if status.state == "halted"]:
        text += f"\n\nHalted: {', '.join(halted)}. {HALTED_HINT}"
    return Output(
        document={"schedules": [serializers.schedule_document(each) for each in found]},
        text=text,
    )


def _row(each: Upcoming) -> tuple[str, ...]:
    return (
        identifier(each.topic),
        identifier(each.group),
        each.times,
        _with_zone(each.next_at),
        _with_zone(each.last_at),
        each.became or NOTHING,
        each.state,
        NOTHING if each.backlog is None else f"{each.backlog:,}",
    )


def _with_zone(then: datetime.datetime | None) -> str:
    """Name the time zone of a moment: the schedule beside it may have another."""
    return f"{output.clock_time(then)} {timezone.localtime(then):%Z}" if then else NOTHING


def _add_run(parser: CommandParser) -> None:
    parser.add_argument("--run", metavar="TOPIC", help="publish a message of this topic now")


SCHEDULE = Subcommand(
    name="schedule",
    help="list the periodic messages, or publish one now",
    perform=schedule,
    add_arguments=_add_run,
)
