"""The `log` subcommand, which lists audit log entries."""

from __future__ import annotations

import getpass
import os

from django.core.management.base import CommandParser

from groupqueue.core import serializers
from groupqueue.core.operations.audit_log import Action
from groupqueue.management import arguments, output
from groupqueue.management.base import Options, Output, Subcommand
from groupqueue.management.output import EMPTY_VALUE, excerpt, identifier
from groupqueue.queues import Queue
from groupqueue.time_formats import format_time

VIA = "command line"
CHANGING = ("ok", "interrupted")
"""With these outcomes a verb has changed something."""
_SELECTING = ("topic", "error", "reason", "since", "until", "upto")
_COLUMNS = ("time", "user", "action", "target", "details", "reason", "source")


def log(queue: Queue, options: Options) -> Output:
    """List audit log entries, newest first."""
    entries = queue.actions(group=options["group"] or "", limit=options["limit"])
    return Output(
        document={"actions": [serializers.action_document(action) for action in entries]},
        text=output.table(_COLUMNS, [_row(action) for action in entries], empty="no log entries"),
    )


def note_change(queue: Queue, verb: str, options: Options, answer: Output) -> None:
    """Write into the queue's log what a verb has changed, if it has changed anything."""
    if answer.document.get("outcome") not in CHANGING:
        return
    selected = [f"{name} {value}" for name in _SELECTING if (value := options.get(name))]
    detail = "; ".join(((answer.text or answer.error).partition("\n")[0], *selected))
    target = options.get("group") or options.get("id") or ""
    queue.note(action(verb, detail, target=target, why=options["why"]))


def action(verb: str, detail: str, *, target: str = "", why: str = "") -> Action:
    """Return what the user of this command line has done, as it is written into the log."""
    return Action(verb=verb, target=target, detail=detail, who=user(), why=why, via=VIA)


def user() -> str:
    """Return the name of the user of this command line."""
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container's user may have no name
        return str(os.getuid())


def _row(action: Action) -> tuple[str, ...]:
    return (
        format_time(action.at),
        identifier(action.who),
        identifier(action.verb),
        identifier(action.target) or EMPTY_VALUE,
        excerpt(action.detail) or EMPTY_VALUE,
        excerpt(action.why) or EMPTY_VALUE,
        identifier(action.via) or EMPTY_VALUE,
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
