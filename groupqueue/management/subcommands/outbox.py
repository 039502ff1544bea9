"""Subcommands that list, send, retry and delete outbox rows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from django.core.management.base import CommandError, CommandParser

from groupqueue.actions import outbox
from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.common.time_formats import format_time
from groupqueue.core import json_output
from groupqueue.management import arguments, output
from groupqueue.management.base import (
    EXIT_NOT_DONE,
    EXIT_UNAVAILABLE,
    EXIT_USAGE,
    Options,
    Output,
    Subcommand,
    action_handler,
    get_action_context,
    render_result,
)
from groupqueue.management.output import excerpt, identifier, pluralize
from groupqueue.management.subcommands.consequences import GROUPS_CONTINUE, append_consequence
from groupqueue.management.tables import NAME_COLUMN
from groupqueue.outbox.backlog import Backlog, get_backlog, get_outbox_databases
from groupqueue.outbox.row_inspector import STATES, OutboxRow, list_rows
from groupqueue.queues import PartialQueue, Queue
from groupqueue.reports.outbox_rows import explain_rows, read_contents
from groupqueue.reports.payload_visibility import get_visible_data

MAX_PROMPT_ROWS = 20

_COLUMNS = ("id", "group", NAME_COLUMN, "published", "state", "reason")


def _list(queue: Queue, options: Options) -> Output:
    filters = {name: options[name] for name in ("state", "group", "start", "limit")}
    total, rows = list_rows(queue.name, **filters)
    reasons = explain_rows(PartialQueue(queue.name, fail_fast=True), rows)
    data = _read_payloads(queue, rows) if options["payloads"] else {}
    cells = [
        (
            *output.message_cells(row.id, row.group, row.topic),
            format_time(row.published_at),
            row.state,
            excerpt(reasons[row]),
            *([output.payload_excerpt(row.topic, data[row])] if data else []),
        )
        for row in rows
    ]
    return Output(
        document={
            "total": total,
            "start": options["start"],
            "messages": [
                json_output.to_dict(row) | {"reason": reasons[row]} | data.get(row, {})
                for row in rows
            ],
        },
        text=output.table((*_COLUMNS, "payload") if data else _COLUMNS, cells, empty="no messages")
        + f"\n{len(rows):,} of {total:,} messages",
    )


def _read_payloads(queue: Queue, rows: Sequence[OutboxRow]) -> dict[OutboxRow, dict[str, Any]]:
    contents = read_contents(queue.name, rows)
    return {row: get_visible_data(queue.name, content) for row, content in contents.items()}


@action_handler
def _delete(context: ActionContext, options: Options) -> ActionResult:
    return append_consequence(outbox.delete(context, options["ids"]), GROUPS_CONTINUE)


def _delete_prompt(queue: Queue, options: Options) -> str:
    rows = list_rows(queue.name, ids=options["ids"], limit=MAX_PROMPT_ROWS).rows
    lines = [
        f"{identifier(row.id)}  {identifier(row.topic)}  "
        f"{output.payload_excerpt(row.topic, data)}\n"
        for row, data in _read_payloads(queue, rows).items()
    ]
    count = pluralize(len(set(options["ids"])), "message")
    return f"{''.join(lines)}{GROUPS_CONTINUE}\nPermanently delete {count} from the outbox?"


def _add_list_arguments(parser: CommandParser) -> None:
    parser.add_argument("--state", choices=STATES, help="Only list messages in this state.")
    parser.add_argument("--group", help="Only list messages for this group.")
    parser.add_argument("--payloads", action="store_true", help="Include payloads and headers.")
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
    handle=_delete,
    add_arguments=_add_ids,
    get_prompt=_delete_prompt,
)


def relay(queue: Queue, options: Options) -> Output:
    """Send pending outbox messages, and optionally retry or delete rejected ones."""
    result = outbox.relay(
        get_action_context(queue, "relay", options["comment"]), options["rejected"]
    )
    if not result.succeeded:
        raise CommandError(result.text, returncode=EXIT_UNAVAILABLE)
    rendered = render_result(result)
    if remaining := Backlog(**result.data["outbox"]).text:
        document = rendered.document | {"done": False}
        return replace(rendered, document=document, error=remaining, exit_code=EXIT_NOT_DONE)
    return rendered


@action_handler
def _resolve_kept_rows(context: ActionContext, options: Options) -> ActionResult:
    databases = _get_databases(context.queue, options)
    if options["choice"] == "adopt":
        return outbox.adopt_kept_rows(context, databases)
    return outbox.discard_kept_rows(context, databases, is_all=options["all"])


def _kept_rows_prompt(queue: Queue, options: Options) -> str:
    databases = ", ".join(_get_databases(queue, options))
    if options["choice"] == "adopt":
        return (
            f"Deliver the messages of queue {queue.name} that only the database has ({databases})?"
            " If it is a copy, they will run here as well as in the original."
        )
    rows = "all kept and unsent rows" if options["all"] else "the copied or leftover rows"
    return (
        f"Permanently delete {rows} of queue {queue.name} in the database ({databases})? Messages"
        " that Redis lacks will never run, and their groups will continue without them."
    )


def _get_databases(queue: Queue, options: Options) -> list[str]:
    """Return the chosen database, or else the ones that are copies, or else all."""
    databases, chosen = get_outbox_databases(queue.name), options["database"]
    if not databases or (chosen and chosen not in databases):
        where = f" in database {chosen!r}" if chosen else ""
        raise CommandError(f"queue {queue.name!r} has no outbox{where}", returncode=EXIT_USAGE)
    statuses = (get_backlog(queue.name) or Backlog()).statuses
    copies = [status.using for status in statuses if status.is_inherited]
    return [chosen] if chosen else copies if copies and not options["all"] else list(databases)


def _add_kept_rows_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "choice",
        choices=("adopt", "discard"),
        help='"adopt" restores the messages that Redis lacks, and "discard" deletes the rows.',
    )
    parser.add_argument(
        "--all",
        action="store_true",
        help="Discard all kept and unsent rows, even if the database isn't known to be a copy.",
    )
    parser.add_argument("--database", help="Only change the rows in this database.")


KEPT_ROWS = Subcommand(
    name="kept-rows",
    help="Adopt or discard the rows in a copied or restored database.",
    handle=_resolve_kept_rows,
    add_arguments=_add_kept_rows_arguments,
    get_prompt=_kept_rows_prompt,
)


def _add_relay_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "--rejected",
        choices=("retry", "drop"),
        help='What to do with messages that the queue rejected: "retry" retries them and "drop"'
        " deletes them, so that later messages in their groups run without them.",
    )


RELAY = Subcommand(
    name="relay",
    help="Send pending outbox messages without a worker.",
    handle=relay,
    add_arguments=_add_relay_arguments,
)
