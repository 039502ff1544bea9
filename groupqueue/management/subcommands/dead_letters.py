"""The `redrive` and `drop` subcommands, and their advice about the steps that remain."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from dataclasses import replace

from django.core.management.base import CommandParser

from groupqueue.actions import bulk
from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.common.command_lines import format_command_line
from groupqueue.core.calls.common import chunked
from groupqueue.core.inspection.dead_letter_ids import NO_ENTRY, get_cutoff
from groupqueue.core.inspection.dead_letter_reader import DeadLetterRef
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.recent_dead_letters import MAX_SCANNED
from groupqueue.core.operations.dead_steps import MAX_CHECKED, DeadSteps, describe_orphans
from groupqueue.core.operations.redrive_guard import is_explicit
from groupqueue.exceptions import GroupQueueError
from groupqueue.management import arguments
from groupqueue.management.base import Options, Subcommand, action_handler
from groupqueue.management.output import pluralize
from groupqueue.management.subcommands.consequences import (
    add_warnings,
    append_consequence,
    join_lines,
)
from groupqueue.queues import Queue
from groupqueue.reports import later_steps

MAX_LISTED_ENTRIES = 300
"""How many entries one advised command lists. cmd.exe accepts 8,191 characters."""


@action_handler
def _redrive(context: ActionContext, options: Options) -> ActionResult:
    selection = arguments.get_dead_letter_selection(options)
    to_tail, per_second = options["to_tail"], options["per_second"]
    is_unchecked = options["background"] and _is_too_large_to_check(context.queue, selection)
    warnings = [] if is_unchecked else _warn_about_redrive(context.queue, selection)
    if options["background"]:
        job = bulk.submit_job(context, "redrive", selection, to_tail=to_tail, per_second=per_second)
        if is_unchecked and selection.reason in (None, "group") and not options["json"]:
            job = append_consequence(job, _describe_unchecked_job(context.queue))
        return add_warnings(job, warnings)
    result = bulk.redrive(context, selection, to_tail=to_tail, per_second=per_second)
    result = add_warnings(result, warnings)
    if "until" in result.data and not (result.warnings or options["json"]):
        with contextlib.suppress(GroupQueueError):  # The redrive itself has succeeded.
            return append_consequence(result, _advise_on_rest(context.queue, result))
    return result


def _is_too_large_to_check(queue: Queue, selection: DeadLetterFilter) -> bool:
    # A job reports orphans itself, but not the picked entries that pass a failure.
    return not selection.entries and queue.dead_letters(limit=1).total > MAX_CHECKED


def _describe_unchecked_job(queue: Queue) -> str:
    return (
        "There are too many dead letters to check here. If a step's failure was deleted, the step"
        f" runs anyway, and `{format_command_line(queue.name, 'jobs')}` says so."
    )


def _warn_about_redrive(queue: Queue, selection: DeadLetterFilter) -> list[str]:
    steps = later_steps.read_steps(queue, selection, only_passing=True)
    orphans = later_steps.find_orphans(queue, steps, is_explicit=is_explicit(selection))
    picked = later_steps.warn_about_picked(steps) if is_explicit(selection) else []
    return [describe_orphans(orphans), *picked]


def _advise_on_rest(queue: Queue, redrive: ActionResult) -> str:
    """Say what to do with the dead letters that a redrive didn't select."""
    set_aside = DeadLetterFilter(reason="group")
    page = queue.dead_letters(set_aside, limit=1, scan_limit=MAX_SCANNED)
    if page.letters:
        command = format_command_line(queue.name, "redrive --reason group")
        advice = f"To redrive the steps that were set aside behind failures, run `{command}`."
        if orphans := later_steps.find_orphans(queue, later_steps.read_steps(queue, set_aside)):
            commands = _format_drops(queue, orphans)
            deletion = _list_commands("If it never ran, delete those steps first", commands)
            return join_lines(f"{describe_orphans(orphans)} {deletion}", advice)
        return advice
    option = f"--until {redrive.data['until']}"
    if "upto" in redrive.data:
        option = f"--cutoff {redrive.data['upto']}"
    if page.total > MAX_SCANNED:  # The older ones may include such steps.
        return f"The option `{option}` excludes the messages that fail after this redrive."
    command = format_command_line(queue.name, f"drop {option}")
    return (
        f"To delete the queue's remaining dead letters, run `{command}`."
        " That command keeps the messages that fail after this redrive, but deletes any that had"
        " already failed again after an earlier one."
    )


@action_handler
def _drop(context: ActionContext, options: Options) -> ActionResult:
    selection = arguments.get_dead_letter_selection(options).before(options.get("confirmed_until"))
    selection = replace(selection, cutoff=selection.cutoff or options.get("confirmed_cutoff"))
    newest, steps = options.get("checked_steps", (None, None))
    if steps is None or newest != context.queue.dead_letters(limit=1):  # Changed since the prompt.
        steps = _read_dropped_steps(context.queue, selection, options)
    warning = _advise_on_freed(context.queue, steps)
    if options["background"]:
        result = bulk.submit_job(context, "drop", selection)
    else:
        result = bulk.drop(context, selection)
    if not (warning or steps.is_complete):
        warning = later_steps.describe_unchecked()
        if not options["json"]:
            return append_consequence(result, warning)
    return add_warnings(result, warning.split("\n"))


def _read_dropped_steps(queue: Queue, selection: DeadLetterFilter, options: Options) -> DeadSteps:
    if options["all"]:  # No step remains.
        return DeadSteps((), (), is_complete=True)
    reads_all = not (selection.entries or selection.since or options["background"])
    max_scanned = math.inf if reads_all else MAX_CHECKED
    return later_steps.read_steps(queue, selection, max_scanned=max_scanned, only_waiting=True)


def _advise_on_freed(queue: Queue, steps: DeadSteps) -> str:
    """Say how to delete or redrive the steps that a deletion frees, with one command per line."""
    freed = steps.find_waiting()
    if not freed:
        return ""
    are_all_set_aside = steps.are_all_set_aside(freed)
    return join_lines(
        later_steps.warn_about_freed(freed, is_exact=steps.is_complete),
        _list_commands(
            "If the deleted steps were never done, delete the later steps too",
            _format_drops(queue, freed, are_all_set_aside=are_all_set_aside),
        ),
        _list_commands(
            "If the deleted steps were run again or done in another way, redrive the later steps",
            _format_redrives(queue, freed, are_all_set_aside=are_all_set_aside),
        ),
    )


def _list_commands(purpose: str, commands: Sequence[str]) -> str:
    """Repeat the purpose for each command, because the first lines may scroll out of view."""
    if len(commands) == 1:
        return f"{purpose}: `{commands[0]}`"
    return "\n".join(
        f"{purpose} (command {number} of {len(commands)}): `{command}`"
        for number, command in enumerate(commands, start=1)
    )


def _format_redrives(
    queue: Queue, refs: Sequence[DeadLetterRef], *, are_all_set_aside: bool
) -> list[str]:
    """Return the commands that redrive some followers, but not those of other failures."""
    entries = [ref.entry for ref in sorted(refs, key=lambda ref: ref.order)]
    command = f"redrive --cutoff {get_cutoff(entries)}"  # So that they can't pass another failure.
    if are_all_set_aside:
        return [format_command_line(queue.name, f"{command} --reason group")]
    chunks = chunked(entries, MAX_LISTED_ENTRIES)
    return [format_command_line(queue.name, command, *chunk) for chunk in chunks]


def _format_drops(
    queue: Queue, refs: Sequence[DeadLetterRef], *, are_all_set_aside: bool = False
) -> list[str]:
    """Return the commands that delete some followers, but not those of other failures."""
    # The last steps come first, so that no command frees those of the next one.
    entries = [ref.entry for ref in sorted(refs, key=lambda ref: ref.order, reverse=True)]
    if are_all_set_aside:
        command = f"drop --reason group --cutoff {get_cutoff(entries)}"
        return [format_command_line(queue.name, command)]
    chunks = chunked(entries, MAX_LISTED_ENTRIES)
    return [format_command_line(queue.name, "drop", *chunk) for chunk in chunks]


def _drop_prompt(queue: Queue, options: Options) -> str:
    selection = arguments.get_dead_letter_selection(options)
    newest = queue.dead_letters(limit=1)
    if not newest.total:
        options["confirmed_cutoff"] = NO_ENTRY
        return ""
    options["confirmed_until"] = newest.until
    options["confirmed_cutoff"] = bulk.get_shard_cutoff(queue)
    steps = _read_dropped_steps(queue, selection, options)
    options["checked_steps"] = (newest, steps)
    warning = "" if steps.is_complete else later_steps.describe_unchecked()
    if freed := steps.find_waiting():
        warning = later_steps.warn_about_freed(freed, is_exact=steps.is_complete)
        warning += " The result will say how to delete or redrive the later steps."
    return join_lines(
        f"The queue has {pluralize(newest.total, 'dead letter')}.",
        warning,
        f"Delete the selected dead letters ({bulk.describe_filter(selection)})?",
    )


def _add_drop_arguments(parser: CommandParser) -> None:
    arguments.add_dead_letter_selection(parser)
    arguments.add_background(parser)


def _add_redrive_arguments(parser: CommandParser) -> None:
    _add_drop_arguments(parser)
    arguments.add_per_second(parser, "Redrive at most N messages per second on average.")
    parser.add_argument(
        "--to-tail",
        action="store_true",
        help="Add the messages to the end of their groups instead of the front.",
    )


REDRIVE = Subcommand(
    name="redrive",
    help="Move dead letters back to their groups.",
    handle=_redrive,
    add_arguments=_add_redrive_arguments,
)
DROP = Subcommand(
    name="drop",
    help="Delete dead letters.",
    handle=_drop,
    add_arguments=_add_drop_arguments,
    get_prompt=_drop_prompt,
)
