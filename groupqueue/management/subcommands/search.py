"""The verbs of `group_queues` that find something among many groups."""

from __future__ import annotations

from django.core.management.base import CommandParser
from django.utils import timezone

from groupqueue.core import serializers
from groupqueue.core.inspection.search import MessageLocation
from groupqueue.core.operations.error_summary import ErrorKind, ErrorOverview
from groupqueue.management import arguments, output
from groupqueue.management.base import EXIT_NOT_DONE, Options, Output, Subcommand, allow_partial
from groupqueue.management.group_tables import group_table
from groupqueue.management.output import NOTHING, identifier, note
from groupqueue.queues import Queue

_PLACE_COLUMNS = ("message", "group", "state", "where")
_KIND_COLUMNS = ("topic", "error", "retried", "halted", "first seen", "last seen", "such as")


@allow_partial
def find(queue: Queue, options: Options) -> Output:
    """Look for groups by a part of their names, and for messages by id."""
    found = queue.find(options["text"], limit=options["limit"])
    parts = [
        group_table(found.groups, timezone.now(), empty=""),
        output.table(_PLACE_COLUMNS, list(map(_place_row, found.messages))),
        ""
        if found.is_complete
        else f"{found.looked_at:,} groups were looked at: there may be more",
    ]
    is_found = bool(found.groups or found.messages)
    return Output(
        document=found._asdict()
        | {
            "groups": list(map(serializers.group_document, found.groups)),
            "messages": list(map(serializers.place_document, found.messages)),
        },
        text="\n\n".join(filter(None, parts)),
        error="" if is_found else "nothing was found",
        exit_code=0 if is_found else EXIT_NOT_DONE,
    )


@allow_partial
def errors(queue: Queue, _: Options) -> Output:
    """Count the groups whose heads have failed, by topic and kind of error."""
    found = queue.errors()
    table = output.table(_KIND_COLUMNS, list(map(_kind_row, found.kinds)), empty="no errors")
    return Output(
        document=found._asdict()
        | {"kinds": list(map(serializers.error_kind_document, found.kinds))},
        text="\n".join((table, *_what_is_missing(found))),
    )


def _place_row(place: MessageLocation) -> tuple[str, ...]:
    where = f"{place.ahead:,} messages before it" if place.ahead else place.entry
    return identifier(place.id), identifier(place.group), place.kind, where or NOTHING


def _kind_row(kind: ErrorKind) -> tuple[str | int, ...]:
    return (
        identifier(kind.topic) or NOTHING,
        note(kind.error) or NOTHING,
        kind.retried,
        kind.halted,
        output.clock_time(kind.first_at) or NOTHING,
        output.clock_time(kind.last_at) or NOTHING,
        identifier(kind.group),
    )


def _what_is_missing(found: ErrorOverview) -> list[str]:
    counted = sum(kind.retried + kind.halted for kind in found.kinds)
    return [] if found.is_complete else [f"{counted:,} of {found.groups:,} groups were counted"]


def _add_find_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "text", metavar="TEXT", help="a part of a group's name, or the beginning of a message's id"
    )
    arguments.add_limit(parser, "groups and messages shown (20)")


FIND = Subcommand(
    name="find",
    help="look for groups by a part of their names, and for messages by id",
    perform=find,
    add_arguments=_add_find_arguments,
)
ERRORS = Subcommand(
    name="errors",
    help="count the groups that are retried or halted, by topic and kind of error",
    perform=errors,
)
