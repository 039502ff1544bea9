"""The `edit` subcommand, which shows or changes the payload of a halted message."""

from __future__ import annotations

import contextlib
import sys
from functools import partial

from django.core.management.base import CommandError, CommandParser

from groupqueue import conf
from groupqueue.actions import edit_payload
from groupqueue.actions.base import ActionResult
from groupqueue.management import arguments
from groupqueue.management.base import (
    EXIT_NOT_DONE,
    EXIT_USAGE,
    Options,
    Output,
    Subcommand,
    get_action_context,
    render_result,
)
from groupqueue.management.output import identifier
from groupqueue.management.subcommands.consequences import format_call, join_lines, perform
from groupqueue.management.subcommands.publish.incremental_readers import (
    describe_limit,
    get_max_record_length,
)
from groupqueue.queues import Queue
from groupqueue.reports.effects import GroupEffects


def _edit(queue: Queue, options: Options) -> Output:
    group, message_id = options["group"], options["id"] or ""
    if not _has_change(options):
        return _show(queue, group, message_id)
    context = get_action_context(queue, "edit", options["comment"])
    change, digest = _get_change(queue, options), options["digest"]
    edit = partial(edit_payload.edit, context, group, change, message_id=message_id, digest=digest)
    return render_result(perform(GroupEffects(queue, group).start(), options, edit))


def _has_change(options: Options) -> bool:
    return options["payload"] is not None or bool(options["set"])


def _get_change(queue: Queue, options: Options) -> str | list[str]:
    if options["set"]:
        if options["payload"] is not None:
            raise CommandError("--set cannot be combined with PAYLOAD.", returncode=EXIT_USAGE)
        return list(map(str, options["set"]))
    if options["payload"] == "-":  # The prompt needs the payload too, and stdin can be read once.
        options["payload"] = _read_stdin(queue)
    return str(options["payload"])


def _read_stdin(queue: Queue) -> str:
    max_length = get_max_record_length(conf.get_config(queue.name).max_payload_bytes)
    try:
        text = sys.stdin.read(max_length + 1)
    except UnicodeDecodeError as error:
        raise CommandError(f"Cannot read stdin: {error}", returncode=EXIT_USAGE) from None
    if len(text) > max_length:
        raise CommandError(f"The payload is {describe_limit(max_length)}.", returncode=EXIT_USAGE)
    # Python decodes a pipe with the locale's encoding, such as cp1252 on Windows, but JSON is
    # usually UTF-8.
    with contextlib.suppress(UnicodeError):
        text = text.encode(sys.stdin.encoding or "utf-8", "surrogateescape").decode("utf-8")
    return text.removeprefix("\ufeff")  # Windows programs may write a byte order mark.


def _show(queue: Queue, group: str, message_id: str) -> Output:
    message = edit_payload.read(queue, group, message_id)
    if isinstance(message, ActionResult):
        return render_result(message)
    return Output(
        document={
            "group": group,
            "id": message.lease.id,
            "digest": message.digest,
            "payload": message.value,
        },
        text=message.text,
    )


def _prompt(queue: Queue, options: Options) -> str:
    change = _get_change(queue, options)
    message = edit_payload.read(queue, options["group"], options["id"] or "", options["digest"])
    if isinstance(message, ActionResult):
        raise CommandError(message.text, returncode=EXIT_NOT_DONE)
    options["id"], options["digest"] = message.lease.id, message.digest
    revision = edit_payload.revise(queue, message, change)
    question = f"Save the payload and retry message {identifier(options['id'])}?"
    consequence = "If the retry succeeds, the group's later messages will run."
    undone = GroupEffects(queue, options["group"]).start().warn(format_call)
    return join_lines(revision.diff, revision.warning, consequence, undone, question)


def _add_arguments(parser: CommandParser) -> None:
    arguments.add_group(parser)
    parser.add_argument(
        "payload",
        nargs="?",
        metavar="PAYLOAD",
        help="JSON that replaces the whole payload, or - for stdin. Without PAYLOAD or --set, the"
        " current payload is printed.",
    )
    parser.add_argument(
        "--set",
        action="append",
        metavar="KEY=VALUE",
        help="Change one value and keep the rest. Can be repeated. Use dots for nested keys, as in"
        " items.0.sku or kwargs.user_id. A string stays a string; use KEY:=JSON for another type.",
    )
    parser.add_argument("--id", help="Edit the halted message only if it has this id.")
    parser.add_argument(
        "--digest",
        help="Edit the payload only if it still has this digest. Use --json to see the digest.",
    )


EDIT = Subcommand(
    name="edit",
    help="Edit the payload of a halted message and retry it.",
    handle=_edit,
    add_arguments=_add_arguments,
    get_prompt=_prompt,
    needs_confirmation=_has_change,
)
