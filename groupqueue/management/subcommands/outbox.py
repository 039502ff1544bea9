"""Subcommands that list, retry and delete outbox rows."""

from __future__ import annotations

from django.core.management.base import CommandParser

from groupqueue.actions import outbox
from groupqueue.common.time_formats import format_time
from groupqueue.core import json_output
from groupqueue.management import arguments, output
from groupqueue.management.base import Options, Output, Subcommand, action_handler
from groupqueue.management.output import EMPTY_VALUE, excerpt, identifier, pluralize
from groupqueue.outbox.listing import STATES, list_rows
from groupqueue.queues import Queue

_COLUMNS = ("id", "group", "topic", "published", "state", "reason")


def _list(queue: Queue, options: Options) -> Output:
    filters = {name: options[name] for name in ("state", "group", "start", "limit")}
    total, rows = list_rows(queue.name, **filters)
    cells = [
        (
            identifier(row.id),
            identifier(row.group),
            identifier(row.topic),
            format_time(row.published_at),
            row.state,
            excerpt(row.rejection) or EMPTY_VALUE,
        )
        for row in rows
    ]
    return Output(
        document={
            "total": total,
            "start": options["start"],
            "messages": list(map(json_output.to_dict, rows)),
        },
        text=output.table(_COLUMNS, cells, empty="no messages")
        + f"\n{len(rows):,} of {total:,} messages",
    )


def _delete_prompt(_: Queue, options: Options) -> str:
    return f"Permanently delete {pluralize(len(set(options['ids'])), 'message')} from the outbox?"


def _add_list_arguments(parser: CommandParser) -> None:
    parser.add_argument("--state", choices=STATES, help="Only list messages in this state.")
    parser.add_argument("--group", help="Only list messages for this group.")
    arguments.add_start(parser, "message")
    arguments.add_limit(parser, "messages")


def _add_ids(parser: CommandParser) -> None:
    parser.add_argument(
        "ids", nargs="+", metavar="ID", help="Message ids, as shown by the outbox subcommand."
    )


OUTBOX = Subcommand(
    name="outbox",
    help="List waiting and rejected outbox messages.",
    handle=_list,
    add_arguments=_add_list_arguments,
)
OUTBOX_RETRY = Subcommand(
    name="outbox-retry",
    help="Retry sending the given outbox messages now.",
    handle=action_handler(lambda context, options: outbox.retry(context, options["ids"])),
    add_arguments=_add_ids,
)
OUTBOX_DELETE = Subcommand(
    name="outbox-delete",
    help="Delete outbox messages without sending them.",
    handle=action_handler(lambda context, options: outbox.delete(context, options["ids"])),
    add_arguments=_add_ids,
    get_prompt=_delete_prompt,
)
