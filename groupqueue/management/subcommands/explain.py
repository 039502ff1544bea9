"""The `explain` subcommand, which says why a group is waiting and what to do about it."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from dataclasses import replace

from groupqueue.common.command_lines import format_command_line
from groupqueue.common.manage_command import get_program, get_project_options
from groupqueue.common.time_formats import format_duration, format_time
from groupqueue.conf import get_config
from groupqueue.core import json_output
from groupqueue.core.display_names import TASK_TOPICS, abbreviate_ungrouped
from groupqueue.core.identifiers import normalize_id
from groupqueue.core.inspection.explanations import Explanation, is_halted_by_later_message
from groupqueue.core.inspection.inactive_message_finder import Query
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.inspection.stored_messages import MessagePage, StoredMessage
from groupqueue.core.inspection.totals import read_totals
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import GroupQueueError, InvalidArgument
from groupqueue.management import arguments, output
from groupqueue.management.base import EXIT_NOT_DONE, Options, Output, Subcommand
from groupqueue.management.output import EMPTY_VALUE, excerpt, identifier
from groupqueue.management.tables import MAX_LOOKUP_CALLS, NAME_COLUMN, format_related
from groupqueue.queues import PartialQueue, Queue
from groupqueue.queues.base import MAX_PAGE_SIZE
from groupqueue.reports.effects import is_ordered
from groupqueue.reports.inactive_messages import RelatedMessages, find_related
from groupqueue.reports.message_details import find_message
from groupqueue.reports.message_details.base import has_expired
from groupqueue.reports.other_queues import get_other_queues

MAX_LISTED = 10
MAX_ERROR_LENGTH = 500

_PREDICATES = ("waiting ", "paused ", "postponed", "delayed ")
"""The beginnings of the reasons that can follow "is" in a sentence."""


def explain(queue: Queue, options: Options) -> Output:
    """Explain a group's current state."""
    partial = queue.partial()  # Only the group's own shard has to be available.
    group = _expand_short_id(partial, options["group"])
    related = find_related(partial, Query(group, MAX_LISTED, max_calls=MAX_LOOKUP_CALLS))
    explanation = partial.explain(group)
    # In a concurrent group, the messages that have started come before the head.
    limit = min(explanation.group.started + MAX_LISTED, MAX_PAGE_SIZE)
    page = partial.peek(group, limit=limit)
    if first := _find_first(explanation, page):
        view = replace(explanation.group, topic=first.topic, name=first.name)
        explanation = replace(explanation, group=view)
    result = Output(
        document=json_output.explanation_to_dict(explanation) | {"related": related.to_dict()},
        text="" if options["json"] else _format(partial, explanation, page, related),
    )
    return report_empty_group(partial, group, result) if explanation.state == "empty" else result


def report_empty_group(queue: Queue, group: str, result: Output) -> Output:
    """Add an error and a non-zero exit code to the output, and suggest similar group names."""
    similar = queue.partial().suggest_groups(group)
    suggestion = f" Similar groups: {', '.join(map(identifier, similar))}" if similar else ""
    place = _name_queue(queue.name)
    return replace(
        result,
        document=result.document | {"alike": similar},
        error=f"Group {identifier(group)} has no messages waiting{place}.{suggestion}",
        exit_code=EXIT_NOT_DONE,
    )


EXPLAIN = Subcommand(
    name="explain",
    help="Say why a group is waiting, and what to do next.",
    handle=explain,
    add_arguments=arguments.add_group,
)


def _expand_short_id(queue: Queue, name: str) -> str:
    """Return the group that other subcommands print as "…1234abcd", or else the name itself."""
    message_id = normalize_id(name)
    if message_id != name:  # An ungrouped message's group is its id, without dashes.
        is_ungrouped = (
            queue.explain(name).state == "empty" and queue.explain(message_id).group.depth
        )
        return message_id if is_ungrouped else name
    match = re.fullmatch(r"…?([0-9a-f]{8})", name)
    if not match or queue.explain(name).state != "empty":  # A group may really have this name.
        return name
    ending = match[1]
    found = {view.group for view in queue.find(ending).groups}
    groups = [group for group in found if abbreviate_ungrouped(group).endswith(ending)]
    return groups[0] if len(groups) == 1 else name


def _find_first(explanation: Explanation, page: MessagePage) -> StoredMessage | None:
    """Return the halted or first message, whose topic the group's state may not include."""
    wanted = explanation.halted_id or explanation.group.head_id
    return next((item for item in page.messages if item.id == wanted and item.topic), None)


def _format(
    queue: PartialQueue, explanation: Explanation, page: MessagePage, related: RelatedMessages
) -> str:
    has_finished_messages = related.history and related.history.entries
    if explanation.state != "empty" and not has_finished_messages:
        related = related._replace(history=None)
    summary = _describe_state(queue.name, explanation)
    if error := _read_last_error(queue, explanation):
        summary += f"\nLast error: {excerpt(error, MAX_ERROR_LENGTH)}"
    parts = (
        summary,
        _format_messages(explanation, page),
        output.pairs(_detail_rows(queue.name, explanation)),
        format_related(related),
        "\n".join(_advise(queue, explanation, page)),
    )
    return "\n\n".join(filter(None, parts))


def _name_queue(queue: str) -> str:
    return f" in queue {queue}" if get_other_queues(queue) else ""


def _describe_state(queue: str, explanation: Explanation) -> str:
    """Return the opening sentence, with the reason that the admin gives."""
    view = explanation.group
    subject = f"Group {printable(view.group)}"
    if short_id := abbreviate_ungrouped(view.group, view.head_id):
        subject = f"The group of message {short_id}"
    subject += _name_queue(queue)
    reason = printable(explanation.reason).removesuffix(".")
    if view.state == "halted":
        code = view.held_reason
        reason = reason.replace(f"({code})", f"({output.reason_label(code)})")
    if reason.startswith(_PREDICATES):
        return f"{subject} is {reason}."
    states = {"halted": "halted", "leased": "running", "unhandled": "blocked", "empty": "empty"}
    if state := "blocked" if view.paused_topic else states.get(explanation.state):
        return f"{subject} is {state}: {reason}."
    return f"{subject}: {reason}."


def _read_last_error(queue: PartialQueue, explanation: Explanation) -> str:
    view = explanation.group
    if view.halted and explanation.halted_id:  # A concurrent group's errors are its messages'.
        with contextlib.suppress(InvalidArgument):  # The id of a corrupt message is malformed.
            details = find_message(
                queue, explanation.halted_id, group=view.group, max_calls=MAX_LOOKUP_CALLS
            )
            return details.failure.error
    return view.last_error


def _format_messages(explanation: Explanation, page: MessagePage) -> str:
    rows = [
        (
            identifier(message.name) or EMPTY_VALUE,
            _get_message_state(explanation, index, message),
            identifier(message.id),
            format_time(message.published_at),
        )
        for index, message in enumerate(page.messages)
        if index < MAX_LISTED or message.id == explanation.halted_id
    ]
    table = output.table((NAME_COLUMN, "state", "id", "published"), rows)
    if page.depth > len(rows):
        table += f"\nand {page.depth - len(rows):,} more, which the peek subcommand lists"
    return table


def _get_message_state(explanation: Explanation, index: int, message: StoredMessage) -> str:
    view = explanation.group
    if message.id == explanation.halted_id and not is_halted_by_later_message(view):
        return "halted"
    if index < view.started:
        return "running" if view.in_flight == view.started else "started"
    if view.width or message.id != view.head_id:
        return "waiting"
    if view.state == "leased":
        return "running"
    if view.state == "scheduled":
        return "scheduled"
    return "retrying" if view.failures else "waiting"


def _detail_rows(queue: str, explanation: Explanation) -> list[tuple[str, str]]:
    """Return the facts that the sentence and the list of messages leave out."""
    view = explanation.group
    is_due = explanation.state == "due"
    has_own_priority = view.depth and view.tier != get_config(queue).default_priority
    process = " ".join(
        f"{name}={explanation.holder[name]}"
        for name in ("host", "pid", "name")
        if explanation.holder.get(name)
    )
    ahead = (
        f"{explanation.groups_ahead:,} with a longer wait,"
        f" {explanation.groups_above:,} with a higher priority"
    )
    held_label = "halted since" if view.state == "halted" else "paused since"
    return [
        ("shard", "" if explanation.shard is None else str(explanation.shard)),
        ("priority", f"tier {view.tier}" if has_own_priority else ""),
        ("rate limit", printable(view.rate)),
        ("concurrency limit", str(view.width or "")),
        ("attempts", f"{view.deliveries:,}" if view.deliveries else ""),
        ("interruptions", f"{view.interruptions:,}" if view.interruptions else ""),
        ("last failure", format_time(explanation.failed_at)),
        (held_label, format_time(view.held_since)),
        ("waiting for", format_duration(view.wait_seconds) if is_due else ""),
        ("groups ahead", ahead if is_due else ""),
        ("queue stopped", format_time(explanation.stopped_since)),
        ("worker", printable(f"{view.holder} {process}".strip())),
        ("running since", format_time(explanation.leased_since)),
        ("lease ends in", format_duration(view.lease_left_seconds) if view.token else ""),
        ("lease token", str(view.token or "")),
    ]


# Advice --------------------------------------------------------------------------------


def _advise(queue: PartialQueue, explanation: Explanation, page: MessagePage) -> list[str]:
    """Return what to do next. Each command has a line of its own, so that it can be pasted."""
    if explanation.state == "empty":
        return []
    lines = list(_advise_on_group(queue.name, explanation, page))
    if explanation.stopped_since:
        lines += _suggest("The queue is stopped. Start it:", queue.name, "start")
    if page.depth and not explanation.holder and _has_no_workers(queue):
        command = " ".join([get_program(), "run_group_workers", *get_project_options()])
        lines += ("No worker is running. Start one:", f"  {command}")
    return lines or ["There is nothing to do. The group continues as soon as a worker is free."]


def _advise_on_group(queue: str, explanation: Explanation, page: MessagePage) -> Iterator[str]:
    view = explanation.group
    if view.held_since and view.state != "halted":
        text = "If all of its messages should run, resume the group"
        if view.halted:
            text += ", which also retries the halted ones"
        is_running = view.state == "leased"  # Expiry doesn't stop a step that has started.
        if has_expired(view) and is_ordered(view) and not is_running:
            yield from _advise_on_expired(queue, view)
            text = "Or resume the group without that step"
        yield from _suggest(f"{text}:", queue, "resume", view.group)
    elif explanation.halted_id:
        yield from _advise_on_halt(queue, explanation, page)
    elif not view.paused_topic:
        yield from _advise_on_wait(queue, explanation)
    if view.paused_topic:
        text = f"Resume {identifier(view.paused_topic)}:"
        yield from _suggest(text, queue, "resume-topic", view.paused_topic)


def _advise_on_halt(queue: str, explanation: Explanation, page: MessagePage) -> Iterator[str]:
    view = explanation.group
    noun = "task" if view.topic in TASK_TOPICS else "message"
    first = _find_first(explanation, page)
    failed = f"{noun}s" if view.halted > 1 else noun
    target = "the group" if is_halted_by_later_message(view) else f"the failed {failed}"
    skipped = "the first" if view.halted > 1 else "it"
    if has_expired(view) and is_ordered(view):
        yield from _advise_on_expired(queue, view)
        skipped = "the expired step"
    else:
        if first and has_expired(first):
            yield f"{identifier(first.name)} has expired, so a retry drops it instead."
        yield from _suggest(f"Fix the cause, then retry {target}:", queue, "retry", view.group)
    if is_halted_by_later_message(view):
        return
    text = f"Or skip {skipped}, which moves it to the dead letters"
    if len(page.messages) > 1 and not view.width:
        text += f" and lets {identifier(page.messages[1].name) or 'the next message'} run"
    yield from _suggest(f"{text}:", queue, "skip", view.group, explanation.halted_id)


def _advise_on_expired(queue: str, view: GroupView) -> Iterator[str]:
    yield "The first unfinished step has expired. A retry or a resume drops it, and later ones run."
    text = (
        "If you can enqueue that step and the later ones again, fix any fault, and run the cancel"
        " subcommand for each step that is scheduled for later. Then delete the rest:"
    )
    yield from _suggest(text, queue, "purge", view.group)
    resume = "" if view.state == "halted" else ", and resume the group"
    yield (
        f"Finally, enqueue those steps again in order{resume}. A step with a dedup_key needs a new"
        " key. Leave out the steps that have finished, because they would run twice."
    )


def _advise_on_wait(queue: str, explanation: Explanation) -> Iterator[str]:
    view = explanation.group
    due = format_time(view.due_at)
    if view.started > view.in_flight:
        text = "To retry the messages that are waiting for their next attempt now:"
        yield from _suggest(text, queue, "retry", view.group)
    elif explanation.state == "leased":
        text = "There is nothing to do while it runs. To see what the workers are doing:"
        yield from _suggest(text, queue, "workers")
    elif view.state == "unhandled":
        yield f"Start a worker that has a handler for {identifier(view.unhandled_topic)}."
    elif view.state == "scheduled":
        text = f"It is due at {due}. To run it now:"
        yield from _suggest(text, queue, "reschedule --delay=0", view.head_id)
    elif view.state == "rate-limited":
        yield f"The group continues at {due}. The rate subcommand changes its limit."
    elif view._awaits_turn:
        text = f"It has been due since {due}, and waiting uses no attempt. To retry now:"
        yield from _suggest(text, queue, "retry", view.group)
    elif view.state == "parked" and not view.is_quarantined and not view.width:
        text = f"The next attempt is at {due}. To retry now:"
        yield from _suggest(text, queue, "retry", view.group)


def _suggest(text: str, queue: str, subcommand: str, *names: str) -> tuple[str, str]:
    return text, f"  {format_command_line(queue, subcommand, *names)}"


def _has_no_workers(queue: PartialQueue) -> bool:
    """Return whether it is certain that no worker is running. Only shard 0 knows them all."""
    try:
        totals = queue.run(read_totals(queue.shards, queue.skipped))
    except GroupQueueError:
        return False
    return not totals.workers and 0 not in queue.skipped
