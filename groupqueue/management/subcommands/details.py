"""The `message` and `topic` subcommands, which show everything about one message or topic."""

from __future__ import annotations

import json
from typing import Any

from django.core.management.base import CommandParser

from groupqueue.common.time_formats import format_duration, format_time
from groupqueue.core import json_output
from groupqueue.core.inspection.history_scan import HistoryFilter
from groupqueue.core.text_formatting import printable
from groupqueue.core.tracebacks import trim_traceback
from groupqueue.management import arguments, output
from groupqueue.management.base import EXIT_NOT_DONE, Options, Output, Subcommand, allow_partial
from groupqueue.management.output import EMPTY_VALUE, excerpt, identifier, message_cells
from groupqueue.management.subcommands.find_and_errors import format_errors
from groupqueue.management.subcommands.workers import MAX_GROUPS_SHOWN, format_groups
from groupqueue.management.tables import MAX_LOOKUP_CALLS, format_history
from groupqueue.queues import Queue
from groupqueue.reports.message_details import (
    MessageDetails,
    describe_message,
    find_message,
    get_visible_result,
)
from groupqueue.reports.payload_visibility import get_visible_data
from groupqueue.reports.runs import RunPage, describe_no_runs, find_runs
from groupqueue.reports.topic_details import PERIODS, TopicDetails, describe_topic, read_topic

MAX_CALLS = 10
MAX_DEAD_LETTERS = 10
MAX_RUNS = 20


@allow_partial
def message(queue: Queue, options: Options) -> Output:
    """Show a message in any state."""
    view = queue.partial()
    details = find_message(
        view, options["id"], group=options["group"] or "", max_calls=MAX_LOOKUP_CALLS
    )
    data: dict[str, Any] = {}
    if options["payloads"] and details.message:
        data = get_visible_data(queue.name, details.message)
        if result := get_visible_result(queue.name, details):
            data["result"] = json_output.json_or_repr(result.payload)
    document = _serialize_message(details) | {"reason": describe_message(view, details)} | data
    parts = [_format_summary(details, document)]
    if options["payloads"] and details.message and not data:
        parts.append("payload: (hidden)")
    for name, value in data.items():
        if name == "headers" and not value:  # An empty payload or result is still shown.
            continue
        parts.append(f"{name}: {json.dumps(value, indent=2, ensure_ascii=False)}")
    parts += _format_attempts(details)
    if details.history and details.history.entries:
        parts.append(format_history(details.history))
    is_known = details.state != "unknown"
    return Output(
        document=document,
        text="\n\n".join(filter(None, parts)),
        error="" if is_known else f"The state of message {details.id} is unknown.",
        exit_code=0 if is_known else EXIT_NOT_DONE,
    )


@allow_partial
def topic(queue: Queue, options: Options) -> Output:
    """Show a topic's activity, backlog, errors, running calls and dead letters."""
    details = queue.run(read_topic(queue.partial(), options["topic"], max_calls=MAX_CALLS))
    runs = find_runs(queue.partial(), HistoryFilter(topic=details.name), limit=MAX_RUNS)
    return Output(
        document=_serialize_topic(details, runs), text=_format_topic(queue.name, details, runs)
    )


def _serialize_topic(details: TopicDetails, runs: RunPage) -> dict[str, Any]:
    periods = {}
    for name, minutes in PERIODS.items():
        summary = details.summarize(minutes)
        periods[name] = json_output.to_dict(summary) if summary else None
    running = [
        json_output.to_dict(call) | {"worker": worker.id}
        for worker, report in details.reports
        for call in report.calls
    ]
    waiting = [
        {"id": item.message.id, "group": item.group, "state": item.source, "status": item.status}
        for item in details.unfinished.oldest
    ]
    letters = details.dead_letters.letters[:MAX_DEAD_LETTERS]
    return {
        "topic": details.name,
        "pauses": [json_output.to_dict(pause) for pause in details.pauses],
        "backlog": details.unfinished.backlog.total(),
        "delayed": details.unfinished.delayed,
        **periods,
        "errors": [json_output.to_dict(kind) for kind in details.errors.overview.kinds],
        "running": running,
        "waiting": waiting,
        "history": json_output.history_to_dict(runs.to_history()) if runs.is_enabled else None,
        "dead_letters": [json_output.dead_letter_to_dict(letter) for letter in letters],
        "is_complete": details.errors.overview.is_complete and not details.dead_letters.cursor,
    }


def _format_topic(queue: str, details: TopicDetails, runs: RunPage) -> str:
    unfinished = details.unfinished
    delayed = f"delayed: {unfinished.delayed:,}"
    if not unfinished.is_delayed_exact:
        delayed += " or more"
    oldest = [message_cells(item.message.id, item.group, item.status) for item in unfinished.oldest]
    parts = [
        *describe_topic(details),
        f"backlog (estimate): {unfinished.backlog.total():,}",
        delayed,
        _format_activity(details),
        format_errors(details.errors),
        _format_running_calls(details),
        output.table(("unfinished", "group", "state"), oldest),
    ]
    if not unfinished.lists_all:
        parts.append("there may be more unfinished messages")
    if runs.is_enabled:
        parts.append(format_history(runs.to_history(), empty=describe_no_runs(queue, runs)))
    if runs.cursor:
        parts.append("the runs subcommand lists older runs")
    parts += _format_dead_letters(details)
    return "\n\n".join(filter(None, parts))


def _format_activity(details: TopicDetails) -> str:
    rows = []
    for name, minutes in PERIODS.items():
        if summary := details.summarize(minutes):
            row = (
                name,
                summary.handled,
                f"{summary.per_minute:,.1f}",
                summary.declined,
                summary.failed,
                f"{summary.failure_ratio:.1%}",
                format_duration(summary.median_seconds, milliseconds=True),
                format_duration(summary.p95_seconds, milliseconds=True),
            )
            rows.append(row)
    columns = (
        "last",
        "succeeded",
        "per minute",
        "declined",
        "failed",
        "failure rate",
        "median",
        "p95",
    )
    return output.table(columns, rows)


def _format_running_calls(details: TopicDetails) -> str:
    rows = [
        (
            format_groups(call, MAX_GROUPS_SHOWN),
            format_duration(call.seconds),
            identifier(worker.id),
        )
        for worker, report in details.reports
        for call in report.calls
    ]
    return output.table(("group", "running for", "worker"), rows, empty="no running calls")


def _format_dead_letters(details: TopicDetails) -> list[str]:
    """Return the table of a topic's newest dead letters, followed by the number found."""
    scan = details.dead_letters
    rows = [
        (*message_cells(letter.message.id, letter.group), excerpt(letter.error))
        for letter in scan.letters[:MAX_DEAD_LETTERS]
    ]
    count = f"dead letters: {len(scan.letters):,}"
    if scan.cursor:
        count += f" among the newest {scan.scanned:,} of {scan.total:,}"
    return [output.table(("dead letter", "group", "error"), rows), count]


def _format_summary(details: MessageDetails, document: dict[str, Any]) -> str:
    """Format a message's main facts. Most are taken from `document`, its JSON output."""
    labels = {"topic": "task"} if details.is_task else {}
    values = document | {"state": output.state_label(details.state)}
    if code := _get_reason_code(details):
        values["reason"] = output.reason_label(code)
    rows = []
    for name in ("id", "state", "reason", "group", "topic", "entry", "deliveries", "failures"):
        value = values[name]
        rows.append((labels.get(name, name), "" if value is None else printable(str(value))))
    rows += (
        ("published", format_time(details.message.published_at if details.message else None)),
        ("last error", printable(details.failure.error)),
        ("actions", ", ".join(details.actions)),
    )
    return output.pairs(rows)


def _get_reason_code(details: MessageDetails) -> str:
    """Return why a message was dead-lettered or halted, if it was."""
    if details.dead_letter:
        return details.dead_letter.reason
    if details.state == "halted" and details.explanation:
        return details.explanation.group.held_reason
    return ""


def _serialize_message(details: MessageDetails) -> dict[str, Any]:
    stored = json_output.message_to_dict(details.message) if details.message else {}
    asked_at = details.asked_to_stop_at
    return {
        "id": details.id,
        "state": details.state,
        "group": details.group,
        "topic": details.name,
        "published_at": stored.get("published_at"),
        "entry": details.dead_letter.entry if details.dead_letter else None,
        "ahead": details.location.ahead if details.location else None,
        "deliveries": details.attempts.deliveries if details.attempts else None,
        "failures": details.attempts.failures if details.attempts else None,
        "error": details.failure.error,
        "traceback": details.failure.traceback,
        "attempts": list(map(json_output.to_dict, details.task_attempts)),
        "history": json_output.history_to_dict(details.history) if details.history else None,
        "replaced_by": details.replaced_by or None,
        "asked_to_stop_at": asked_at.isoformat(timespec="milliseconds") if asked_at else None,
        "actions": details.actions,
        "is_complete": details.is_complete,
    }


def _format_attempts(details: MessageDetails) -> list[str]:
    """Return the table of a task's attempts, followed by each distinct traceback."""
    rows = [
        (
            number,
            format_time(attempt.started_at) or EMPTY_VALUE,
            format_time(attempt.ended_at) or EMPTY_VALUE,
            identifier(attempt.worker) or EMPTY_VALUE,
            attempt.outcome or EMPTY_VALUE,
            identifier(attempt.exception) or EMPTY_VALUE,
        )
        for number, attempt in enumerate(details.task_attempts, 1)
    ]
    columns = ("attempt", "started", "ended", "worker", "outcome", "exception")
    tracebacks = [attempt.traceback for attempt in details.task_attempts if attempt.traceback]
    if not tracebacks:
        tracebacks = [details.failure.traceback]
    distinct = [trim_traceback(text, details.name).rstrip() for text in dict.fromkeys(tracebacks)]
    return [output.table(columns, rows), *distinct]


def _add_message_arguments(parser: CommandParser) -> None:
    parser.add_argument("id", metavar="ID", help="Id of the message or task.")
    parser.add_argument("--group", help="The message's group. Without it, all groups are searched.")
    parser.add_argument(
        "--payloads", action="store_true", help="Include the payload, headers and task result."
    )


MESSAGE = Subcommand(
    name="message",
    help="Show a message's state, attempts and errors.",
    handle=message,
    add_arguments=_add_message_arguments,
)
TOPIC = Subcommand(
    name="topic",
    help="Show a topic's activity, backlog, errors and dead letters.",
    handle=topic,
    add_arguments=arguments.add_topic,
)
