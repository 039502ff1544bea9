"""Point to the other queues, so that a subcommand's "nothing" isn't taken to cover them too.

The suggested commands only read, even if the subcommand that was run changes something.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from groupqueue.common.command_lines import format_command_line
from groupqueue.exceptions import GroupQueueError
from groupqueue.management.base import EXIT_NOT_DONE, Options, Output
from groupqueue.management.output import pluralize
from groupqueue.management.subcommands.stats import format_counts
from groupqueue.reports.declared_tasks import find_limited_tasks, find_task_queue
from groupqueue.reports.other_queues import (
    QueueSummary,
    find_group_elsewhere,
    get_other_queues,
    read_queues,
    summarize_queue,
)

_SUMMARIES = {
    "stats": "stats",
    "watch": "stats",
    "errors": "errors",
    "groups": "groups",
    "dead": "dead",
}
"""The subcommands that also count the other queues' messages, and what they suggest."""

_GROUP_READERS = {
    **{verb: verb for verb in ("explain", "peek", "history")},
    **dict.fromkeys(
        ("pause", "resume", "retry", "skip", "release", "purge", "edit", "set-tier", "rate"),
        "explain",
    ),
}
"""The subcommands that look for their group in the other queues, and what they suggest."""

_READERS = {
    **{
        verb: verb for verb in ("find", "runs", "topics", "scheduled", "workers", "log", "schedule")
    },
    **dict.fromkeys(("message", "cancel", "reschedule", "run-again"), "message"),
    **dict.fromkeys(
        ("topic", "pause-topic", "resume-topic", "retry-topic", "cancel-topic"), "topic"
    ),
    **dict.fromkeys(("outbox", "outbox-retry", "outbox-delete", "relay"), "outbox"),
    **dict.fromkeys(("jobs", "stop-job"), "jobs"),
    **dict.fromkeys(("redrive", "drop"), "dead"),
    **dict.fromkeys(
        ("start", "stop", "purge", "rate", "reshard", "kept-rows", "drop-results"), "stats"
    ),
    "resume": "errors",
}
"""The subcommands that only name the other queues, and what they suggest."""

_ARGUMENTS = {"find": "text", "runs": "text", "message": "id", "topic": "topic"}
"""The option that holds the argument of a suggested subcommand."""

_CONCLUSIVE = frozenset(
    {"message", "cancel", "reschedule", "run-again", "stop-job"}
    | {"peek", "history", "resume", "retry", "skip", "release", "edit", "set-tier"}
)
"""If one of these succeeds on a message, job or group, that was in the selected queue."""

_ACCEPTS_ANY_GROUP = frozenset({"pause", "rate"})
"""These succeed even if the selected queue never gets a message of their group."""

_TASK_ARGUMENTS = {"schedule": ("run",), "find": ("text",), "runs": ("topic", "name", "text")}
"""The options that can hold a task's path, unless those are "topic" and, by mistake, "group"."""


def point_to_other_queues(queue: str, options: Options, result: Output) -> Output:
    """Add lines about the other queues to the text or the error. Nothing else changes."""
    has_text = not options["json"] and result.json_lines is None
    has_failed = result.exit_code == EXIT_NOT_DONE
    if not get_other_queues(queue) or not (has_text or has_failed):
        return result
    if options["verb"] == "edit" and "payload" in result.document:  # The text is JSON.
        return result
    lines = describe_task_queues(queue, options)
    lines += _get_lines(queue, options, has_failed=has_failed)
    if not lines and not _is_group_unconfirmed(options, has_failed=has_failed):
        return result
    note = "\n".join([f"This only covers queue {queue}.", *lines])
    if has_text and (result.text or not has_failed):
        return replace(result, text=f"{result.text}\n\n{note}".lstrip("\n"))
    return replace(result, error=f"{result.error}\n{note}")


def add_queue_to_prompt(queue: str, options: Options, prompt: str) -> str:
    """With several queues, name the selected one above the question, which is the last line."""
    if not get_other_queues(queue):
        return prompt
    *details, question = prompt.split("\n")
    scope = f"This only applies to queue {queue}."
    return "\n".join([*details, scope, *describe_task_queues(queue, options), question])


def describe_task_queues(queue: str, options: Options) -> list[str]:
    """Return a line for each task of another queue that the options name, or whose group they do.

    The lines give no advice, because the calls in that queue may be the ones to keep.
    """
    if not get_other_queues(queue):
        return []
    paths = find_limited_tasks(options.get("group") or "")
    for option in _TASK_ARGUMENTS.get(options["verb"], ("topic", "group")):
        if options.get(option):
            paths.append(options[option])
    lines = []
    for path in dict.fromkeys(paths):
        task_queue = find_task_queue(path)
        if task_queue and task_queue != queue:
            lines.append(f"New calls of {path} normally go to queue {task_queue}.")
    return lines


def _is_group_unconfirmed(options: Options, *, has_failed: bool) -> bool:
    """Return whether neither --queue nor the result shows that a group is in the selected queue."""
    verb = options["verb"]
    if verb not in _GROUP_READERS or options["queue"] is not None:
        return False
    return has_failed or verb in _ACCEPTS_ANY_GROUP


def _get_lines(queue: str, options: Options, *, has_failed: bool) -> Iterator[str]:
    verb = options["verb"]
    group = options.get("group") if verb in _GROUP_READERS else None
    is_bulk = verb == "resume" and not group
    if verb in _CONCLUSIVE and not is_bulk and not has_failed:
        return
    if verb in _SUMMARIES:
        yield from _summarize(queue, _SUMMARIES[verb])
    elif group:
        for other in find_group_elsewhere(queue, group):
            yield other.text
            yield f"  {format_command_line(other.queue, _GROUP_READERS[verb], group)}"
    elif verb in _READERS and (has_failed or options["queue"] is None):
        reader = _READERS[verb]
        argument = options.get(_ARGUMENTS.get(reader, "")) or ""
        if reader == "find" and options["payloads"]:
            reader += " --payloads"
        yield "To check the others:"
        for name in get_other_queues(queue):
            yield f"  {format_command_line(name, reader, argument)}"


def _summarize(queue: str, reader: str) -> Iterator[str]:
    for name, summary in read_queues(get_other_queues(queue), summarize_queue).items():
        if isinstance(summary, GroupQueueError):
            yield f"Queue {name} couldn't be read."
        else:
            yield f"Queue {name}: {_format_summary(summary)}."
        yield f"  {format_command_line(name, reader)}"


def _format_summary(summary: QueueSummary) -> str:
    text = format_counts(summary.messages)
    if summary.scheduled:
        text += f", {summary.scheduled:,} scheduled for later"
    text += f", {pluralize(summary.dead_letters, 'dead letter')}"
    if summary.is_stopped:
        text += "; it is stopped"
    if summary.unavailable_shards:
        text += (
            f"; these shards couldn't be read: {', '.join(map(str, summary.unavailable_shards))}"
        )
    return text
