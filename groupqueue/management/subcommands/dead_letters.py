"""The `redrive` and `drop` subcommands, and their advice about the steps that remain."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from dataclasses import replace

from django.core.management.base import CommandParser

from groupqueue.actions import (
    bulk,
)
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

MAX_LISTED_ENTRIES = 2000


@action_handler
def _redrive(context: ActionContext, options: Options) -> ActionResult:
    selection = arguments.get_dead_letter_selection(options)
    to_tail, per_second = options["to_tail"], options["per_second"]
    # A job reports the steps whose failure may not have run, but not those that were picked.
    is_left_to_job = options["background"] and not selection.entries
    warnings = [] if is_left_to_job else _warn_about_redrive(context.queue, selection)
    if options["background"]:
        job = bulk.submit_job(context, "redrive", selection, to_tail=to_tail, per_second=per_second)
        return add_warnings(job, warnings)
    result = bulk.redrive(context, selection, to_tail=to_tail, per_second=per_second)
    result = add_warnings(result, warnings)
    if "until" in result.data and not (result.warnings or options["json"]):
        with contextlib.suppress(GroupQueueError):  # The redrive itself has succeeded.
            return append_consequence(result, _advise_on_rest(context.queue, result))
    return result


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
            deletion = (
                f"If it never ran, delete those steps first: {_advise_deletion(queue, orphans)}"
            )
            advice += f" {describe_orphans(orphans)} {deletion}"
        return advice
    option = f"--until {redrive.data['until']}"
    if "upto" in redrive.data:
        option = f"--cutoff {redrive.data['upto']}"
    if page.total > MAX_SCANNED:  # The older ones may include such steps.
        return f"The option `{option}` excludes the redriven messages that fail again."
    command = format_command_line(queue.name, f"drop {option}")
    return (
        f"To delete the queue's remaining dead letters, run `{command}`."
        " If a redriven message fails again, that command will not delete it."
    )


@action_handler
def _drop(context: ActionContext, options: Options) -> ActionResult:
    selection = arguments.get_dead_letter_selection(options).before(options.get("confirmed_until"))
    selection = replace(selection, cutoff=selection.cutoff or options.get("confirmed_cutoff"))
    warning = ""
    newest, steps = options.get("checked_steps", (None, None))
    if steps is None or newest != context.queue.dead_letters(limit=1):  # Changed since the prompt.
        steps = _read_dropped_steps(context.queue, selection, options)
    if freed := steps.find_waiting():
        are_all_set_aside = steps.are_all_set_aside(freed)
        redrive = _advise_redrive(context.queue, freed, are_all_set_aside=are_all_set_aside)
        deletion = _advise_deletion(context.queue, freed, are_all_set_aside=are_all_set_aside)
        warning = (
            f"{later_steps.warn_about_freed(freed, is_exact=steps.is_complete)} If those were run"
            " again or done in another way, redrive the later steps with"
            f" {redrive}. Otherwise, delete them too: {deletion}"
        )
    if options["background"]:
        result = bulk.submit_job(context, "drop", selection)
    else:
        result = bulk.drop(context, selection)
    if not (freed or steps.is_complete):
        warning = later_steps.describe_unchecked()
        if not options["json"]:
            return append_consequence(result, warning)
    return add_warnings(result, [warning])


def _read_dropped_steps(queue: Queue, selection: DeadLetterFilter, options: Options) -> DeadSteps:
    if options["all"]:  # No step remains.
        return DeadSteps((), (), is_complete=True)
    reads_all = not (selection.entries or selection.since or options["background"])
    max_scanned = math.inf if reads_all else MAX_CHECKED
    return later_steps.read_steps(queue, selection, max_scanned=max_scanned, only_waiting=True)


def _advise_redrive(queue: Queue, refs: Sequence[DeadLetterRef], *, are_all_set_aside: bool) -> str:
    """Return the commands that redrive some followers, but not those of other failures."""
    entries = [ref.entry for ref in sorted(refs, key=lambda ref: ref.order)]
    command = f"redrive --cutoff {get_cutoff(entries)}"  # So that they can't pass another failure.
    if are_all_set_aside:
        return f"`{format_command_line(queue.name, f'{command} --reason group')}`"
    return ", then ".join(
        f"`{format_command_line(queue.name, command, *chunk)}`"
        for chunk in chunked(entries, MAX_LISTED_ENTRIES)
    )


def _advise_deletion(
    queue: Queue, refs: Sequence[DeadLetterRef], *, are_all_set_aside: bool = False
) -> str:
    """Say how to delete some followers, but not those of other failures."""
    # The last steps come first, so that no command frees those of the next one.
    entries = [ref.entry for ref in sorted(refs, key=lambda ref: ref.order, reverse=True)]
    if are_all_set_aside:
        options = f"--reason group --cutoff {get_cutoff(entries)}"
        return f"run `{format_command_line(queue.name, f'drop {options}')}`."
    commands = (
        f"`{format_command_line(queue.name, 'drop', *chunk)}`"
        for chunk in chunked(entries, MAX_LISTED_ENTRIES)
    )
    return f"run {', then '.join(commands)}."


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
        warning += " The result will say how to redrive or delete the later steps."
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
