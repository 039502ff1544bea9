"""Read-only subcommands that describe what a queue holds and what has happened to it."""

from __future__ import annotations

from typing import get_args

from django.core.management.base import CommandError, CommandParser

from groupqueue import conf
from groupqueue.actions.bulk import record_export
from groupqueue.common.time_formats import format_time
from groupqueue.core import json_output
from groupqueue.core.inspection.dead_letters import DeadLetter
from groupqueue.core.inspection.group_ranking import Order
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.inspection.stored_messages import Scheduled, StoredMessage
from groupqueue.core.operations.audit_log import Action
from groupqueue.management import arguments, output
from groupqueue.management.base import (
    EXIT_NOT_DONE,
    EXIT_USAGE,
    Options,
    Output,
    Subcommand,
    allow_partial,
    get_action_context,
)
from groupqueue.management.output import EMPTY_VALUE, excerpt, identifier
from groupqueue.management.subcommands.bulk_jobs import JOBS
from groupqueue.management.subcommands.details import MESSAGE, TOPIC
from groupqueue.management.subcommands.explain import EXPLAIN, report_empty_group
from groupqueue.management.subcommands.find_and_errors import ERRORS, FIND
from groupqueue.management.subcommands.outbox import OUTBOX
from groupqueue.management.subcommands.runs import RUNS
from groupqueue.management.subcommands.stats import STATS, TOPICS, status_lines
from groupqueue.management.subcommands.workers import WORKERS
from groupqueue.management.tables import (
    NAME_COLUMN,
    format_history,
    group_table,
)
from groupqueue.queues import Queue
from groupqueue.queues.base import MAX_PAGE_SIZE
from groupqueue.reports.dead_letter_export import export_dead_letters
from groupqueue.reports.statistics import get_effective_rates

STATES = {"due": "waiting", "leased": "leased", "parked": "parked", "held": "held"}

_DEAD_LETTER_COLUMNS = ("entry", "group", NAME_COLUMN, "reason", "time", "deliveries", "error")
_MESSAGE_COLUMNS = ("index", "id", NAME_COLUMN, "published", "bytes")


@allow_partial
def groups(queue: Queue, options: Options) -> Output:
    """List groups by state."""
    if options["all"] and options["state"] != "held":
        raise CommandError("--all requires --state held.", returncode=EXIT_USAGE)
    snapshot = queue.snapshot(limit=options["limit"])
    states = [options["state"]] if options["state"] else list(STATES)
    views = [view for state in states for view in getattr(snapshot, STATES[state])]
    if options["all"]:
        views = _get_all_held(queue)
    if options["order"]:
        views = list(queue.groups(order=options["order"], limit=options["limit"]).groups)
    table = group_table(views, snapshot.taken_at, empty="no groups")
    rates = get_effective_rates(queue, snapshot)
    return Output(
        document={
            **json_output.snapshot_header_to_dict(snapshot),
            **rates,
            "groups": [json_output.to_dict(view) for view in views],
        },
        text="\n".join((*status_lines(snapshot, rates), table)),
    )


def peek(queue: Queue, options: Options) -> Output:
    """List a group's messages in delivery order."""
    start, with_payloads = options["start"], options["payloads"]
    page = queue.peek(options["group"], start=start, limit=options["limit"])
    columns = (*_MESSAGE_COLUMNS, "payload") if with_payloads else _MESSAGE_COLUMNS
    rows = [
        (index, *_message_cells(message), *([_format_payload(message)] if with_payloads else []))
        for index, message in enumerate(page.messages, start)
    ]
    result = Output(
        document={
            "group": options["group"],
            "depth": page.depth,
            "start": start,
            "messages": [
                json_output.message_to_dict(message, with_payload=with_payloads)
                for message in page.messages
            ],
        },
        text=output.table(columns, rows, empty="no messages")
        + f"\n{len(rows):,} of {page.depth:,} messages",
    )
    return result if page.depth else report_empty_group(queue, options["group"], result)


@allow_partial
def dead(queue: Queue, options: Options) -> Output:
    """List dead letters, newest first."""
    selection, limit = arguments.get_dead_letter_filter(options), options["limit"]
    if options["payloads"]:
        lines = export_dead_letters(queue, selection, with_payloads=True, limit=limit)
        result = record_export(get_action_context(queue, "export"), selection, with_payloads=True)
        return Output(document={}, text="", json_lines=lines, warnings=result.warnings)
    page = queue.dead_letters(selection, limit=limit or 20)
    return Output(
        document={
            "total": page.total,
            "letters": [
                json_output.dead_letter_to_dict(dead_letter) for dead_letter in page.letters
            ],
        },
        text=output.table(
            _DEAD_LETTER_COLUMNS,
            [_dead_letter_row(dead_letter) for dead_letter in page.letters],
            empty="no matching dead letters",
        )
        + f"\n{len(page.letters):,} shown, {page.total:,} in total",
    )


@allow_partial
def scheduled(queue: Queue, options: Options) -> Output:
    """List messages that are not due yet, soonest first."""
    page = queue.scheduled(start=options["start"], limit=options["limit"])
    return Output(
        document={
            "total": page.total,
            "start": options["start"],
            "messages": [json_output.scheduled_to_dict(message) for message in page.messages],
        },
        text=output.table(
            ("id", "group", NAME_COLUMN, "due at"),
            [_scheduled_row(message) for message in page.messages],
            empty="no scheduled messages",
        )
        + f"\n{len(page.messages):,} of {page.total:,} scheduled messages",
    )


def history(queue: Queue, options: Options) -> Output:
    """List a group's finished messages, newest first."""
    group, is_enabled = options["group"], conf.get_config(queue.name).history is not None
    result = queue.history(group, limit=options["limit"])
    text = format_history(result) + ("" if result.is_complete else "; there may be more entries")
    error = (
        "" if result.entries else f"No record of finished messages in group {identifier(group)}."
    )
    if not is_enabled:
        text = "the history is disabled"
        error += f" Set GROUPQUEUE[{queue.name!r}]['HISTORY'] to record finished messages."
    return Output(
        document={"group": group, "is_enabled": is_enabled, **json_output.history_to_dict(result)},
        text=text,
        error=error,
        exit_code=EXIT_NOT_DONE if error else 0,
    )


def log(queue: Queue, options: Options) -> Output:
    """List audit log entries, newest first."""
    entries = queue.audit_log(group=options["group"] or "", limit=options["limit"])
    columns = ("time", "user", "action", "target", "count", "details", "reason", "source")
    return Output(
        document={"actions": [json_output.to_dict(action) for action in entries]},
        text=output.table(
            columns, [_action_row(action) for action in entries], empty="no audit log entries"
        ),
    )


def _add_groups_arguments(parser: CommandParser) -> None:
    exclusive = parser.add_mutually_exclusive_group()
    exclusive.add_argument(
        "--state",
        choices=list(STATES),
        help="Only list the groups that are ready (due), running (leased), postponed (parked), or"
        " halted or paused (held).",
    )
    exclusive.add_argument(
        "--order",
        choices=get_args(Order),
        help="Sort groups by message count, wait time, or time spent paused or halted.",
    )
    arguments.add_limit(parser, "groups per state")
    parser.add_argument(
        "--all",
        action="store_true",
        help="List all matching groups, ignoring --limit. Requires --state held.",
    )


def _add_paging_arguments(parser: CommandParser) -> None:
    arguments.add_start(parser, "message")
    arguments.add_limit(parser, "messages")


def _add_peek_arguments(parser: CommandParser) -> None:
    arguments.add_group(parser)
    _add_paging_arguments(parser)
    parser.add_argument("--payloads", action="store_true", help="Include payloads and headers.")


def _add_dead_arguments(parser: CommandParser) -> None:
    arguments.add_dead_letter_filters(parser)
    parser.add_argument(
        "--limit",
        type=arguments.positive_int,
        help="Number of dead letters to show (default: 20, or all with --payloads).",
    )
    parser.add_argument(
        "--payloads",
        action="store_true",
        help="Export the dead letters as JSON Lines, with their payloads and headers.",
    )


def _add_history_arguments(parser: CommandParser) -> None:
    arguments.add_group(parser)
    parser.add_argument(
        "--limit",
        type=arguments.positive_int,
        default=20,
        help="Number of messages to show (default: 20).",
    )


def _add_log_arguments(parser: CommandParser) -> None:
    parser.add_argument("--group", help="Only show entries for this group.")
    parser.add_argument(
        "--limit",
        type=arguments.positive_int,
        default=20,
        help="Number of entries to show (default: 20).",
    )


READ_SUBCOMMANDS = (
    STATS,
    WORKERS,
    Subcommand(
        name="groups",
        help="List ready, running, postponed, halted and paused groups.",
        handle=groups,
        add_arguments=_add_groups_arguments,
    ),
    TOPICS,
    TOPIC,
    FIND,
    RUNS,
    MESSAGE,
    Subcommand(
        name="history",
        help="List a group's finished messages, newest first.",
        handle=history,
        add_arguments=_add_history_arguments,
    ),
    ERRORS,
    EXPLAIN,
    Subcommand(
        name="peek",
        help="List a group's messages in delivery order.",
        handle=peek,
        add_arguments=_add_peek_arguments,
    ),
    Subcommand(
        name="scheduled",
        help="List messages that are scheduled for later.",
        handle=scheduled,
        add_arguments=_add_paging_arguments,
    ),
    Subcommand(
        name="dead",
        help="List dead letters, newest first.",
        handle=dead,
        add_arguments=_add_dead_arguments,
    ),
    Subcommand(
        name="log",
        help="Show the audit log of operator actions, newest first.",
        handle=log,
        add_arguments=_add_log_arguments,
    ),
    JOBS,
    OUTBOX,
)


# Groups and rows -----------------------------------------------------------------------


def _get_all_held(queue: Queue) -> list[GroupView]:
    """Return all halted groups followed by all paused groups, oldest first."""
    page = queue.blocked_groups(limit=MAX_PAGE_SIZE)
    views = {(view.group, view.is_started and view.head_id): view for view in page.groups}
    while page.cursor:
        page = queue.blocked_groups(cursor=page.cursor, limit=MAX_PAGE_SIZE)
        views |= {(view.group, view.is_started and view.head_id): view for view in page.groups}

    def sort_key(view: GroupView) -> tuple[bool, str, str]:
        return view.state != "halted", str(view.held_since), view.group

    return sorted(views.values(), key=sort_key)


def _message_cells(message: StoredMessage) -> tuple[str | int, ...]:
    return (
        identifier(message.id),
        identifier(message.name) or EMPTY_VALUE,
        format_time(message.published_at),
        message.size_bytes,
    )


def _format_payload(message: StoredMessage) -> str:
    return output.payload_excerpt(
        message.topic, json_output.message_to_dict(message, with_payload=True)
    )


def _dead_letter_row(dead_letter: DeadLetter) -> tuple[str | int, ...]:
    return (
        dead_letter.entry,
        output.group_name(dead_letter.group, dead_letter.message.id) or EMPTY_VALUE,
        identifier(dead_letter.message.name) or EMPTY_VALUE,
        _format_reason(dead_letter.reason),
        format_time(dead_letter.died_at),
        dead_letter.deliveries,
        excerpt(dead_letter.error) or EMPTY_VALUE,
    )


def _format_reason(reason: str) -> str:
    """Format a dead letter's reason, with the code that --reason selects it by."""
    label = output.reason_label(reason)
    return excerpt(reason, 30) if label == reason else f"{label} ({reason})"


def _scheduled_row(scheduled: Scheduled) -> tuple[str, ...]:
    topic = scheduled.message.name if scheduled.message else "(published with hold=True)"
    cells = output.message_cells(scheduled.id, scheduled.group, topic)
    return *cells, format_time(scheduled.due_at)


def _action_row(action: Action) -> tuple[str, ...]:
    return (
        format_time(action.at),
        identifier(action.user),
        identifier(action.action),
        identifier(action.target) or EMPTY_VALUE,
        EMPTY_VALUE if action.count is None else f"{action.count:,}",
        excerpt(action.detail) or EMPTY_VALUE,
        excerpt(action.reason) or EMPTY_VALUE,
        identifier(action.source) or EMPTY_VALUE,
    )
