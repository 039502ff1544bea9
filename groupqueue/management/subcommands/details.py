"""The `message` and `topic` subcommands, which show everything about one message or topic."""

from __future__ import annotations

import json
from typing import Any

from django.core.management.base import CommandParser

from groupqueue.actions.message_details import (
    MessageDetails,
    describe_message,
    find_message,
    get_visible_result,
)
from groupqueue.actions.runs import describe_no_runs, find_runs
from groupqueue.actions.topic_details import PERIODS, describe_topic, read_topic
from groupqueue.common.time_formats import format_duration, format_time
from groupqueue.core import json_output
from groupqueue.core.inspection.history_scan import HistoryFilter
from groupqueue.core.text_formatting import printable
from groupqueue.management import arguments, output
from groupqueue.management.base import EXIT_NOT_DONE, Options, Output, Subcommand, allow_partial
from groupqueue.management.output import EMPTY_VALUE, excerpt, identifier, message_cells
from groupqueue.management.subcommands.search import format_errors
from groupqueue.management.subcommands.workers import MAX_GROUPS_SHOWN, format_groups
from groupqueue.management.tables import MAX_LOOKUP_CALLS, format_history
from groupqueue.payloads.visibility import get_visible_data
from groupqueue.queues import Queue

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
    rows = [
        (name, printable("" if document[name] is None else str(document[name])))
        for name in ("id", "state", "reason", "group", "topic", "entry", "deliveries", "failures")
    ]
    rows += (
        ("published", format_time(details.message.published_at if details.message else None)),
        ("last error", printable(document["error"])),
        ("actions", ", ".join(details.actions)),
    )
    parts = [output.pairs(rows)]
    if options["payloads"] and details.message and not data:
        parts.append("payload: (hidden)")
    parts += (
        f"{name}: {json.dumps(value, indent=2, ensure_ascii=False)}"
        for name, value in data.items()
        if value or name != "headers"
    )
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
    running = [(worker.id, call) for worker, report in details.reports for call in report.calls]
    periods = {name: details.summarize(minutes) for name, minutes in PERIODS.items()}
    activity = [
        (
            name,
            *(summary.handled, f"{summary.per_minute:,.1f}", summary.failed),
            f"{summary.failure_ratio:.1%}",
            format_duration(summary.median_seconds, milliseconds=True),
            format_duration(summary.p95_seconds, milliseconds=True),
        )
        for name, summary in periods.items()
        if summary
    ]
    calls = [
        (format_groups(call, MAX_GROUPS_SHOWN), format_duration(call.seconds), identifier(worker))
        for worker, call in running
    ]
    dead = details.dead_letters
    letters = [
        (*message_cells(letter.message.id, letter.group), excerpt(letter.error))
        for letter in dead.letters[:MAX_DEAD_LETTERS]
    ]
    waiting = [
        {"id": item.message.id, "group": item.group, "state": item.source, "status": item.status}
        for item in details.unfinished.oldest
    ]
    unfinished = [message_cells(item["id"], item["group"], item["status"]) for item in waiting]
    backlog = details.unfinished.backlog.total()
    delayed = details.unfinished.delayed
    runs = find_runs(queue.partial(), HistoryFilter(topic=details.name), limit=MAX_RUNS)
    history = runs.to_history() if runs.is_enabled else None
    parts = (
        *describe_topic(details),
        f"backlog (estimate): {backlog:,}",
        f"delayed: {delayed:,}" + ("" if details.unfinished.is_delayed_exact else " or more"),
        output.table(
            ("last", "handled", "per minute", "failed", "failure rate", "median", "p95"), activity
        ),
        format_errors(details.errors),
        output.table(("group", "running for", "worker"), calls, empty="no running calls"),
        output.table(("unfinished", "group", "state"), unfinished),
        "" if details.unfinished.lists_all else "there may be more unfinished messages",
        format_history(history, empty=describe_no_runs(queue.name, runs)) if history else "",
        "the runs subcommand lists older runs" if runs.cursor else "",
        output.table(("dead letter", "group", "error"), letters),
        f"dead letters: {len(dead.letters):,}"
        + (f" among the newest {dead.scanned:,} of {dead.total:,}" if dead.cursor else ""),
    )
    return Output(
        document={
            "topic": details.name,
            "pauses": list(map(json_output.to_dict, details.pauses)),
            "backlog": backlog,
            "delayed": delayed,
            **{name: summary and json_output.to_dict(summary) for name, summary in periods.items()},
            "errors": list(map(json_output.to_dict, details.errors.overview.kinds)),
            "running": [json_output.to_dict(call) | {"worker": name} for name, call in running],
            "waiting": waiting,
            "history": history and json_output.history_to_dict(history),
            "dead_letters": list(
                map(json_output.dead_letter_to_dict, dead.letters[:MAX_DEAD_LETTERS])
            ),
            "is_complete": details.errors.overview.is_complete and not dead.cursor,
        },
        text="\n\n".join(filter(None, parts)),
    )


def _serialize_message(details: MessageDetails) -> dict[str, Any]:
    (error, traceback), (deliveries, failures) = details.failure, details.attempts or (None, None)
    stored = json_output.message_to_dict(details.message) if details.message else {}
    return {
        "id": details.id,
        "state": details.state,
        "group": details.group,
        "topic": details.name,
        "published_at": stored.get("published_at"),
        "entry": details.dead_letter and details.dead_letter.entry,
        "ahead": details.location and details.location.ahead,
        "deliveries": deliveries,
        "failures": failures,
        "error": error,
        "traceback": traceback,
        "attempts": list(map(json_output.to_dict, details.task_attempts)),
        "history": details.history and json_output.history_to_dict(details.history),
        "replaced_by": details.replaced_by or None,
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
    distinct = dict.fromkeys(tracebacks or [details.failure[1]])
    return [output.table(columns, rows), *map(str.rstrip, distinct)]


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
