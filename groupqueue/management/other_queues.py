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
    **dict.fromkeys(("outbox", "outbox-retry", "outbox-delete"), "outbox"),
    **dict.fromkeys(("jobs", "stop-job"), "jobs"),
    **dict.fromkeys(("redrive", "drop"), "dead"),
    **dict.fromkeys(("start", "purge"), "stats"),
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


def point_to_other_queues(queue: str, options: Options, result: Output) -> Output:
    """Add lines about the other queues to the text or the error. Nothing else changes."""
    has_text = not options["json"] and result.json_lines is None
    has_failed = result.exit_code == EXIT_NOT_DONE
    if not get_other_queues(queue) or not (has_text or has_failed):
        return result
    lines = list(_get_lines(queue, options, has_failed=has_failed))
    if not lines:
        return result
    note = "\n".join([f"This only covers queue {queue}.", *lines])
    if has_text and (result.text or not has_failed):
        return replace(result, text=f"{result.text}\n\n{note}".lstrip("\n"))
    return replace(result, error=f"{result.error}\n{note}")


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
    text = f"{format_counts(summary.messages)}, {pluralize(summary.dead_letters, 'dead letter')}"
    if summary.is_stopped:
        text += "; it is stopped"
    if summary.unavailable_shards:
        text += (
            f"; these shards couldn't be read: {', '.join(map(str, summary.unavailable_shards))}"
        )
    return text
