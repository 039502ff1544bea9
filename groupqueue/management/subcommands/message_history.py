"""The `history` subcommand, which lists a group's finished messages."""

from __future__ import annotations

from django.core.management.base import CommandParser

from groupqueue import conf
from groupqueue.core import json_output
from groupqueue.management import arguments
from groupqueue.management.base import EXIT_NOT_DONE, Options, Output, Subcommand
from groupqueue.management.output import identifier
from groupqueue.management.tables import format_history
from groupqueue.queues import Queue


def history(queue: Queue, options: Options) -> Output:
    """List a group's finished messages, newest first."""
    group, is_enabled = options["group"], conf.get_config(queue.name).history is not None
    result = queue.history(group, limit=options["limit"])
    text = format_history(result) + ("" if result.is_complete else "; there may be more entries")
    error = (
        "" if result.entries else f"No record of finished messages in group {identifier(group)}."
    )
    if not is_enabled:
        text = "the history is disabled"
        error += f" Set GROUPQUEUE[{queue.name!r}]['HISTORY'] to record finished messages."
    return Output(
        document={"group": group, "is_enabled": is_enabled, **json_output.history_to_dict(result)},
        text=text,
        error=error,
        exit_code=EXIT_NOT_DONE if error else 0,
    )


def _add_arguments(parser: CommandParser) -> None:
    arguments.add_group(parser)
    parser.add_argument(
        "--limit",
        type=arguments.positive_int,
        default=20,
        help="Number of messages to show (default: 20).",
    )


HISTORY = Subcommand(
    name="history",
    help="List a group's finished messages, newest first.",
    handle=history,
    add_arguments=_add_arguments,
)
