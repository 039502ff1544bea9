"""The `log` subcommand, which lists audit log entries."""

from __future__ import annotations

from django.core.management.base import CommandParser

from groupqueue.common.time_formats import format_time
from groupqueue.core import json_output
from groupqueue.core.operations.audit_log import Action
from groupqueue.management import arguments, output
from groupqueue.management.base import Options, Output, Subcommand
from groupqueue.management.output import EMPTY_VALUE, excerpt, identifier
from groupqueue.queues import Queue

_COLUMNS = ("time", "user", "action", "target", "count", "details", "reason", "source")


def log(queue: Queue, options: Options) -> Output:
    """List audit log entries, newest first."""
    entries = queue.audit_log(group=options["group"] or "", limit=options["limit"])
    return Output(
        document={"actions": [json_output.to_dict(action) for action in entries]},
        text=output.table(
            _COLUMNS, [_row(action) for action in entries], empty="no audit log entries"
        ),
    )


def _row(action: Action) -> tuple[str, ...]:
    return (
        format_time(action.at),
        identifier(action.user),
        identifier(action.action),
        identifier(action.target) or EMPTY_VALUE,
        EMPTY_VALUE if action.count is None else f"{action.count:,}",
        excerpt(action.detail) or EMPTY_VALUE,
        excerpt(action.reason) or EMPTY_VALUE,
        identifier(action.source) or EMPTY_VALUE,
    )


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument("--group", help="Only show entries for this group.")
    parser.add_argument(
        "--limit",
        type=arguments.positive_int,
        default=20,
        help="Number of entries to show (default: 20).",
    )


LOG = Subcommand(
    name="log",
    help="Show the audit log of operator actions, newest first.",
    handle=log,
    add_arguments=_add_arguments,
)
