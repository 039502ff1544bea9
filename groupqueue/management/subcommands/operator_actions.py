"""Subcommands that change a queue: their arguments and confirmation prompts.

The changes themselves are made by `groupqueue.actions`.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial

from django.core.management.base import CommandParser

from groupqueue import conf
from groupqueue.actions import (
    bulk,
    cancellation,
    groups,
    purging,
    queues,
    scheduled_messages,
    topics,
)
from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.common.command_lines import format_command_line
from groupqueue.core.calls.common import MAX_LISTED_PER_CALL, chunked
from groupqueue.core.inspection.dead_letter_ids import NO_ENTRY, get_cutoff
from groupqueue.core.inspection.dead_letter_reader import DeadLetterRef
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.error_summary import read_errors
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.inspection.recent_dead_letters import MAX_SCANNED
from groupqueue.core.inspection.topic_messages import read_unfinished
from groupqueue.core.operations.dead_steps import MAX_CHECKED, DeadSteps, describe_orphans
from groupqueue.core.operations.groups import count_purgeable, count_waiting
from groupqueue.core.operations.redrive_guard import is_explicit
from groupqueue.exceptions import GroupQueueError
from groupqueue.management import arguments
from groupqueue.management.base import Options, Subcommand, action_handler
from groupqueue.management.output import excerpt, identifier, pluralize
from groupqueue.management.subcommands.bulk_jobs import STOP_JOB
from groupqueue.management.subcommands.consequences import (
    GROUPS_CONTINUE,
    append_consequence,
    format_call,
    join_lines,
    look_up,
    perform,
    show_effect,
)
from groupqueue.management.subcommands.edit_payload import EDIT
from groupqueue.management.subcommands.outbox import KEPT_ROWS, OUTBOX_DELETE, OUTBOX_RETRY, RELAY
from groupqueue.management.subcommands.periodic import SCHEDULE
from groupqueue.management.subcommands.publish.command import PUBLISH
from groupqueue.management.subcommands.reshard import RESHARD
from groupqueue.management.subcommands.results import DROP_RESULTS
from groupqueue.management.subcommands.runs import RUN_AGAIN
from groupqueue.management.tables import MAX_LOOKUP_CALLS
from groupqueue.queues import Queue
from groupqueue.reports import later_steps
from groupqueue.reports.effects import (
    Effect,
    GroupEffects,
    describe_released,
    read_arrival,
    read_removal,
    warn_about_expired,
)
from groupqueue.reports.outbox_rows import describe_unsent
from groupqueue.reports.topic_details import describe_unfinished

MAX_LISTED_ENTRIES = 2000
_PURGED_GROUP_CONTINUES = (
    "Delayed messages, and others that join the group later, will run unless it is paused."
)


@action_handler
def _pause(context: ActionContext, options: Options) -> ActionResult:
    return groups.pause(context, options["group"], context.reason)


@action_handler
def _resume(context: ActionContext, options: Options) -> ActionResult:
    if options["group"] is not None:
        arguments.reject_bulk_options(options)
        resume = partial(groups.resume, context, options["group"])
        return perform(_read_start(context.queue, options), options, resume)
    selection, per_second = arguments.get_halted_selection(options), options["per_second"]
    confirmed = options.get("confirmed_groups")
    if options["background"] and confirmed != []:
        selection = replace(selection, until=options.get("confirmed_until"))
        count = len(confirmed) if confirmed else None
        return bulk.submit_job(context, "resume", selection, per_second=per_second, count=count)
    return bulk.resume_halted(context, selection, confirmed=confirmed, per_second=per_second)


@action_handler
def _pause_topic(context: ActionContext, options: Options) -> ActionResult:
    return topics.pause(context, options["topic"])


@action_handler
def _resume_topic(context: ActionContext, options: Options) -> ActionResult:
    return topics.resume(context, options["topic"])


@action_handler
def _retry_topic(context: ActionContext, options: Options) -> ActionResult:
    topic, per_second = options["topic"], options["per_second"]
    return topics.submit_job(context, "retry", topic, per_second=per_second)


@action_handler
def _cancel_topic(context: ActionContext, options: Options) -> ActionResult:
    per_second = options["per_second"]
    until = options.get("confirmed_until")
    result = topics.submit_job(
        context, "cancel", options["topic"], per_second=per_second, until=until
    )
    unsent = describe_unsent(context.queue.name, options["topic"])
    return _add_warnings(append_consequence(result, GROUPS_CONTINUE), [unsent])


@action_handler
def _retry(context: ActionContext, options: Options) -> ActionResult:
    retry = partial(groups.retry, context, options["group"])
    return perform(_read_start(context.queue, options), options, retry)


@action_handler
def _stop(context: ActionContext, _: Options) -> ActionResult:
    return queues.stop(context, context.reason)


@action_handler
def _start(context: ActionContext, _: Options) -> ActionResult:
    return queues.start(context)


@action_handler
def _set_rate(context: ActionContext, options: Options) -> ActionResult:
    return queues.set_rate(context, options["rate"], options["group"])


@action_handler
def _set_tier(context: ActionContext, options: Options) -> ActionResult:
    return groups.set_tier(context, options["group"], options["tier"])


@action_handler
def _skip(context: ActionContext, options: Options) -> ActionResult:
    skip = partial(groups.skip, context, options["group"], options["id"])
    return perform(_read_removal(context.queue, options), options, skip)


@action_handler
def _release(context: ActionContext, options: Options) -> ActionResult:
    max_token = options.get("confirmed_token")
    group = options["group"]
    release = partial(groups.release, context, group, options["token"], max_token=max_token)
    token = context.queue.explain(group).group.token
    if not token or (max_token is not None and token > max_token):
        return release()  # The lease has ended, or the group is concurrent and has no steps.
    return perform(GroupEffects(context.queue, group).release(), options, release)


@action_handler
def _purge(context: ActionContext, options: Options) -> ActionResult:
    if options["all"]:
        result = purging.purge_all(context, options.get("confirmed_contents"))
        return append_consequence(result, GROUPS_CONTINUE)
    result = groups.purge(context, options["group"], options.get("confirmed_cutoff"))
    return append_consequence(result, _PURGED_GROUP_CONTINUES)


@action_handler
def _cancel(context: ActionContext, options: Options) -> ActionResult:
    cancel = partial(cancellation.cancel, context, options["id"], options["group"] or "")
    return perform(_read_removal(context.queue, options), options, cancel)


@action_handler
def _reschedule(context: ActionContext, options: Options) -> ActionResult:
    due = {"delay": options["delay"], "eta": options["eta"]}
    reschedule = partial(scheduled_messages.reschedule, context, options["id"], **due)
    effect = read_arrival(context.queue, look_up(context.queue, options["id"], ""))
    return perform(effect, options, reschedule)


@action_handler
def _redrive(context: ActionContext, options: Options) -> ActionResult:
    selection = arguments.get_dead_letter_selection(options)
    to_tail, per_second = options["to_tail"], options["per_second"]
    # A job reports the steps whose failure may not have run, but not those that were picked.
    is_left_to_job = options["background"] and not selection.entries
    warnings = [] if is_left_to_job else _warn_about_redrive(context.queue, selection)
    if options["background"]:
        job = bulk.submit_job(context, "redrive", selection, to_tail=to_tail, per_second=per_second)
        return _add_warnings(job, warnings)
    result = bulk.redrive(context, selection, to_tail=to_tail, per_second=per_second)
    result = _add_warnings(result, warnings)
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
    return _add_warnings(result, [warning])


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


def _add_warnings(result: ActionResult, warnings: Iterable[str]) -> ActionResult:
    """Add the warnings that aren't empty, unless the action changed nothing."""
    if result.outcome in ("ok", "interrupted"):
        for warning in filter(None, warnings):
            result = result.with_warning(warning)
    return result


def _read_start(queue: Queue, options: Options) -> Effect:
    return GroupEffects(queue, options["group"]).start()


def _read_removal(queue: Queue, options: Options) -> Effect:
    return read_removal(queue, look_up(queue, options["id"], options["group"] or ""))


# Confirmation prompts ------------------------------------------------------------------
# Prompts set the "confirmed_*" options so that an action affects only what the user confirmed.


def _stop_prompt(queue: Queue, _: Options) -> str:
    return f"Stop queue {queue.name}? No messages will be delivered until it is started again."


def _resume_prompt(queue: Queue, options: Options) -> str:
    selection = arguments.get_halted_selection(options)
    until = options["confirmed_until"] = (
        bulk.get_halt_cutoff(queue) if options["background"] else None
    )
    halted = options["confirmed_groups"] = queue.halted(replace(selection, until=until))
    if not halted:
        return ""
    count = pluralize(len(halted), "halted group")
    rate = f" at {options['per_second']:g} per second" if options["per_second"] else ""
    return join_lines(
        "Each group retries its failed message, and then runs the later ones.",
        warn_about_expired(halted),
        f"Resume {count} ({bulk.describe_filter(selection)}){rate}?",
    )


def _skip_prompt(queue: Queue, options: Options) -> str:
    message_id, group = identifier(options["id"]), identifier(options["group"])
    return join_lines(
        show_effect(_read_removal(queue, options), options),
        f"Move message {message_id} in group {group} to the dead letters?",
    )


def _release_prompt(queue: Queue, options: Options) -> str:
    explanation = queue.explain(options["group"])
    options["confirmed_token"] = explanation.last_token
    return join_lines(
        show_effect(GroupEffects(queue, options["group"]).release(), options),
        f"Release the lease on group {identifier(options['group'])}"
        f" ({excerpt(explanation.reason)})? The current handler may keep running while the group"
        " continues: with the same message, or with the next one if that message was cancelled.",
    )


def _purge_all_prompt(queue: Queue, options: Options) -> str:
    contents = options["confirmed_contents"] = purging.read_contents(queue)
    if not contents.messages:
        return ""
    return join_lines(
        f"Queue {queue.name} has {pluralize(len(contents.messages), 'message')}"
        f" ({contents.describe()}).",
        GROUPS_CONTINUE,
        "Delete all that aren't running?",
    )


def _purge_prompt(queue: Queue, options: Options) -> str:
    if options["all"]:
        return _purge_all_prompt(queue, options)
    explanation = queue.explain(options["group"])
    options["confirmed_cutoff"] = explanation.cutoff
    if not count_purgeable(explanation.group):
        return ""
    effect = GroupEffects(queue, options["group"]).describe_purge(format_call)
    count = pluralize(count_waiting(explanation.group), "message")
    question = f"Delete {count} in group {identifier(options['group'])}?"
    return join_lines(effect, question)


def _cancel_prompt(queue: Queue, options: Options) -> str:
    details = look_up(queue, options["id"], options["group"] or "")
    subject = f"{'task' if details.is_task else 'message'} {identifier(details.id)}"
    if details.name:
        subject += f" ({identifier(details.name)})"
    is_stoppable = details.is_task and details.state == "running"
    return join_lines(
        show_effect(read_removal(queue, details), options),
        f"Ask the running {subject} to stop?" if is_stoppable else f"Cancel {subject}?",
    )


def _cancel_topic_prompt(queue: Queue, options: Options) -> str:
    topic = options["topic"]
    codec = conf.get_config(queue.name).codec
    max_scanned = MAX_LOOKUP_CALLS * MAX_LISTED_PER_CALL
    errors = queue.run(read_errors(queue.shards, None, HaltFilter(topic=topic)))
    options["confirmed_until"] = errors.until
    read = read_unfinished(queue.shards, topic, codec, max_scanned, {}, has_halted=True)
    counts = describe_unfinished(queue.run(read))
    question = f"Cancel all waiting messages of {identifier(topic)}?"
    released = describe_released(queue, topic, errors, format_call)
    unsent = describe_unsent(queue.name, topic)
    return join_lines(counts, unsent, GROUPS_CONTINUE, released, question)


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


# Arguments -----------------------------------------------------------------------------


def _add_rate_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "rate",
        type=arguments.rate,
        metavar="RATE",
        help="A rate such as 5/s, 10/m, 1/5m (one every 5 minutes) or 10/m:4 (with bursts of 4)."
        ' Use "none" for no limit, or "default" for the configured rate.',
    )
    parser.add_argument(
        "--group", help="Apply the rate limit to this group instead of the whole queue."
    )


def _add_set_tier_arguments(parser: CommandParser) -> None:
    arguments.add_group(parser)
    parser.add_argument(
        "tier",
        type=arguments.tier,
        metavar="TIER",
        help="The new priority tier, from 0 (lowest) to 4 (highest).",
    )


def _add_skip_arguments(parser: CommandParser) -> None:
    arguments.add_group(parser)
    parser.add_argument(
        "id",
        metavar="ID",
        help="Id of the group's first message, as shown by the explain subcommand.",
    )


def _add_release_arguments(parser: CommandParser) -> None:
    arguments.add_group(parser)
    parser.add_argument(
        "--token",
        type=arguments.number(int, "a fencing token", 1, 1e18),
        help="Release the lease only if it has this fencing token, as shown by the explain"
        " subcommand.",
    )


def _add_purge_arguments(parser: CommandParser) -> None:
    selection = parser.add_mutually_exclusive_group(required=True)
    selection.add_argument("group", metavar="GROUP", nargs="?", help="Name of the group.")
    selection.add_argument(
        "--all",
        action="store_true",
        help="Delete the waiting messages of every group, including delayed messages and those in"
        " the outbox. Running messages and dead letters remain.",
    )


def _add_retry_topic_arguments(parser: CommandParser) -> None:
    arguments.add_topic(parser)
    arguments.add_per_second(parser, "Retry at most N groups per second.")


def _add_cancel_topic_arguments(parser: CommandParser) -> None:
    arguments.add_topic(parser)
    arguments.add_per_second(parser, "Cancel at most N messages per second.")


def _add_cancel_arguments(parser: CommandParser) -> None:
    parser.add_argument("id", metavar="ID", help="Id of the message or task.")
    parser.add_argument("--group", help="The message's group. Without it, all groups are searched.")


def _add_reschedule_arguments(parser: CommandParser) -> None:
    parser.add_argument("id", metavar="ID", help="Id of the scheduled message.")
    due = parser.add_mutually_exclusive_group(required=True)
    due.add_argument(
        "--delay",
        type=arguments.duration,
        metavar="DURATION",
        help="Deliver the message after this delay, such as 90s, 2h or 7d.",
    )
    due.add_argument(
        "--eta",
        type=arguments.iso_time,
        metavar="TIME",
        help="Deliver the message at this time (ISO 8601).",
    )


def _add_background(parser: CommandParser) -> None:
    parser.add_argument(
        "--background",
        action="store_true",
        help="Submit a bulk job for a worker to run, and exit without waiting for it to finish.",
    )


def _add_resume_arguments(parser: CommandParser) -> None:
    arguments.add_halted_selection(parser)
    _add_background(parser)


def _add_drop_arguments(parser: CommandParser) -> None:
    arguments.add_dead_letter_selection(parser)
    _add_background(parser)


def _add_redrive_arguments(parser: CommandParser) -> None:
    _add_drop_arguments(parser)
    arguments.add_per_second(parser, "Redrive at most N messages per second on average.")
    parser.add_argument(
        "--to-tail",
        action="store_true",
        help="Add the messages to the end of their groups instead of the front.",
    )


WRITE_SUBCOMMANDS = (
    PUBLISH,
    Subcommand(
        name="pause",
        help="Pause a group until it is resumed.",
        handle=_pause,
        add_arguments=arguments.add_group,
    ),
    Subcommand(
        name="resume",
        help="Resume a paused group, or retry many halted groups at once.",
        handle=_resume,
        add_arguments=_add_resume_arguments,
        get_prompt=_resume_prompt,
        needs_confirmation=lambda options: options["group"] is None,
    ),
    Subcommand(
        name="retry",
        help="Retry a group's failed task or message now.",
        handle=_retry,
        add_arguments=arguments.add_group,
    ),
    EDIT,
    Subcommand(
        name="pause-topic",
        help="Pause a topic or task, and its schedule, until it is resumed.",
        handle=_pause_topic,
        add_arguments=arguments.add_topic,
    ),
    Subcommand(
        name="resume-topic",
        help="Resume a paused topic or task.",
        handle=_resume_topic,
        add_arguments=arguments.add_topic,
    ),
    Subcommand(
        name="retry-topic",
        help="Submit a bulk job that retries a topic's failing groups now.",
        handle=_retry_topic,
        add_arguments=_add_retry_topic_arguments,
    ),
    Subcommand(
        name="cancel-topic",
        help="Submit a bulk job that cancels the waiting messages of a topic or task.",
        handle=_cancel_topic,
        add_arguments=_add_cancel_topic_arguments,
        get_prompt=_cancel_topic_prompt,
    ),
    Subcommand(
        name="stop",
        help="Stop delivery for the whole queue.",
        handle=_stop,
        get_prompt=_stop_prompt,
    ),
    Subcommand(
        name="start",
        help="Start a stopped queue.",
        handle=_start,
    ),
    Subcommand(
        name="rate",
        help="Set the rate limit of the queue or of a group.",
        handle=_set_rate,
        add_arguments=_add_rate_arguments,
    ),
    Subcommand(
        name="set-tier",
        help="Change a group's priority. The change lasts until the group is empty.",
        handle=_set_tier,
        add_arguments=_add_set_tier_arguments,
    ),
    Subcommand(
        name="skip",
        help="Dead-letter a group's first message, so that the later ones run.",
        handle=_skip,
        add_arguments=_add_skip_arguments,
        get_prompt=_skip_prompt,
    ),
    Subcommand(
        name="release",
        help="Release a group's lease without counting the delivery as an attempt.",
        handle=_release,
        add_arguments=_add_release_arguments,
        get_prompt=_release_prompt,
    ),
    Subcommand(
        name="redrive",
        help="Move dead letters back to their groups.",
        handle=_redrive,
        add_arguments=_add_redrive_arguments,
    ),
    Subcommand(
        name="purge",
        help="Delete the waiting messages of a group, or of the whole queue.",
        handle=_purge,
        add_arguments=_add_purge_arguments,
        get_prompt=_purge_prompt,
    ),
    Subcommand(
        name="drop",
        help="Delete dead letters.",
        handle=_drop,
        add_arguments=_add_drop_arguments,
        get_prompt=_drop_prompt,
    ),
    Subcommand(
        name="cancel",
        help="Cancel a waiting message, or ask a running task to stop.",
        handle=_cancel,
        add_arguments=_add_cancel_arguments,
        get_prompt=_cancel_prompt,
    ),
    Subcommand(
        name="reschedule",
        help="Change when a scheduled message is due.",
        handle=_reschedule,
        add_arguments=_add_reschedule_arguments,
    ),
    RUN_AGAIN,
    SCHEDULE,
    STOP_JOB,
    RESHARD,
    RELAY,
    OUTBOX_RETRY,
    OUTBOX_DELETE,
    KEPT_ROWS,
    DROP_RESULTS,
)
