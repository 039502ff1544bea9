"""Subcommands that change a queue: their arguments and confirmation prompts.

The changes themselves are made by `groupqueue.actions`.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from django.core.management.base import CommandError, CommandParser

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
from groupqueue.core.calls.common import MAX_LISTED_PER_CALL
from groupqueue.core.inspection.error_summary import read_errors
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.inspection.topic_messages import read_unfinished
from groupqueue.core.operations.groups import count_purgeable, count_waiting
from groupqueue.exceptions import ServerOutOfMemory, ServerUnavailable
from groupqueue.management import arguments
from groupqueue.management.base import (
    EXIT_NOT_DONE,
    Options,
    Subcommand,
    action_handler,
    has_terminal,
)
from groupqueue.management.output import excerpt, identifier, pluralize, show_progress
from groupqueue.management.subcommands.bulk_jobs import STOP_JOB
from groupqueue.management.subcommands.consequences import (
    GROUPS_CONTINUE,
    add_warnings,
    append_consequence,
    format_call,
    join_lines,
    look_up,
    perform,
    show_effect,
)
from groupqueue.management.subcommands.dead_letters import DROP, REDRIVE
from groupqueue.management.subcommands.edit_payload import EDIT
from groupqueue.management.subcommands.outbox import KEPT_ROWS, OUTBOX_DELETE, OUTBOX_RETRY, RELAY
from groupqueue.management.subcommands.periodic import SCHEDULE
from groupqueue.management.subcommands.publish.command import PUBLISH
from groupqueue.management.subcommands.reshard import RESHARD
from groupqueue.management.subcommands.results import DROP_RESULTS
from groupqueue.management.subcommands.runs import RUN_AGAIN
from groupqueue.management.subcommands.unfinished_jobs import finish_job
from groupqueue.management.tables import MAX_LOOKUP_CALLS
from groupqueue.queues import Queue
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

_CANCELS_IN_BACKGROUND = (
    "A worker will finish the job. Calls can start meanwhile, unless the task or topic is paused."
)
_MAY_BE_RETRIED = (
    "A claimed call can still start, or be retried. To prevent that, keep the task or topic paused,"
    " and repeat this command until no call is too late."
)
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
    if until is None:  # Otherwise, the prompt has done this.
        _send_outbox(context.queue, options)
    result = topics.submit_job(
        context, "cancel", options["topic"], per_second=per_second, until=until
    )
    if per_second:
        result = append_consequence(result, _CANCELS_IN_BACKGROUND)
    else:
        result = _finish_cancellation(context.queue, result, options)
    return append_consequence(result, GROUPS_CONTINUE)


def _send_outbox(queue: Queue, options: Options) -> None:
    show_progress("Collecting the messages", options.get("stderr"))
    try:
        topics.collect_messages(queue, options["topic"])
    except KeyboardInterrupt:
        raise CommandError(
            "Interrupted. Nothing was cancelled.", returncode=EXIT_NOT_DONE
        ) from None
    finally:
        show_progress("", options.get("stderr"))


def _finish_cancellation(queue: Queue, submitted: ActionResult, options: Options) -> ActionResult:
    job_id = submitted.data["job"]
    try:
        job = finish_job(queue, job_id, options, is_own=True)
    except KeyboardInterrupt:
        text = f"Interrupted job {job_id}. {_CANCELS_IN_BACKGROUND}"
        return replace(submitted, outcome="interrupted", text=text)
    except ServerUnavailable as error:
        text = f"job {job_id} hasn't finished, so run this command again: {error}"
        raise ServerUnavailable(text) from error
    except ServerOutOfMemory as error:
        raise ServerOutOfMemory(f"the cancellation (job {job_id}) is waiting: {error}") from error
    count = pluralize(job.done, "message")
    result = replace(
        submitted, text=f"Cancelled {count} of {identifier(options['topic'])} (job {job_id})."
    )
    if job.state != "done":
        text = f"{result.text} The job has {job.state} before its end."
        result = replace(result, outcome="interrupted", text=text)
    elif job.failed:
        result = append_consequence(result, f"Not cancelled: {job.failed:,}. {_MAY_BE_RETRIED}")
    return add_warnings(result, [job.error])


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
    if has_terminal():  # Otherwise, the command is about to be refused.
        _send_outbox(queue, options)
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
    arguments.add_per_second(
        parser, "Leave the work to a background job that cancels at most N messages per second."
    )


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


def _add_resume_arguments(parser: CommandParser) -> None:
    arguments.add_halted_selection(parser)
    arguments.add_background(parser)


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
        help="Cancel the waiting messages of a topic or task.",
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
    REDRIVE,
    Subcommand(
        name="purge",
        help="Delete the waiting messages of a group, or of the whole queue.",
        handle=_purge,
        add_arguments=_add_purge_arguments,
        get_prompt=_purge_prompt,
    ),
    DROP,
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
