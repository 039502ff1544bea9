"""Tables of groups and messages that several subcommands share."""

from __future__ import annotations

import datetime
from collections.abc import Iterable

from groupqueue.common.time_formats import format_duration, format_time
from groupqueue.core.inspection.explanations import STALE_HEARTBEAT_SECONDS
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.message_history import History
from groupqueue.management import output
from groupqueue.management.output import EMPTY_VALUE, excerpt, identifier, message_cells
from groupqueue.reports.glossary import GROUP_STATES, get_display_state
from groupqueue.reports.inactive_messages import RelatedMessages

MAX_LOOKUP_CALLS = 600
"""The maximum number of Redis calls per shard for `find` and `explain`.

This is enough to scan about 100,000 dead letters.
"""

NAME_COLUMN = "task or topic"

_COLUMNS = ("message", "group", NAME_COLUMN)
_GROUP_COLUMNS = ("group", "tier", "state", "messages", "time", "deliveries", "worker", "reason")


def format_related(related: RelatedMessages) -> str:
    """Format the matching messages and history, with a note if the scan was incomplete."""
    rows = [
        (
            *message_cells(row.id, row.group, row.topic),
            "outbox",
            f"rejected: {excerpt(row.rejection)}" if row.rejection else "waiting",
        )
        for row in related.outbox
    ]
    rows += (
        (
            *message_cells(item.id, item.group, item.message.name if item.message else ""),
            "scheduled",
            f"due {format_time(item.due_at)}",
        )
        for item in related.scheduled
    )
    rows += (
        (
            *message_cells(item.message.id, item.group, item.message.name),
            output.state_label("dead"),
            item.entry,
        )
        for item in related.dead_letters
    )
    no_history = "no record of finished messages with this group or id"
    sources = ", ".join(related.incomplete)
    parts = (
        output.table((*_COLUMNS, "state", "detail"), rows),
        format_history(related.history, empty=no_history) if related.history else "",
        sources and f"the search was incomplete; there may be more messages in: {sources}",
    )
    return "\n\n".join(filter(None, parts))


def format_history(history: History, *, empty: str = "no record of finished messages") -> str:
    """Return a table of finished messages, and a line that says how far back the history goes."""
    rows: list[tuple[str | int, ...]] = [
        (
            format_time(entry.finished_at),
            *message_cells(entry.id, entry.group, entry.name),
            output.outcome_label(entry.outcome),
            entry.attempts,
            EMPTY_VALUE
            if entry.duration_seconds is None
            else format_duration(entry.duration_seconds, milliseconds=True),
            identifier(entry.worker) or EMPTY_VALUE,
        )
        for entry in history.entries
    ]
    columns = ("finished", *_COLUMNS, "outcome", "attempts", "duration", "worker")
    coverage = f"goes back to {format_time(history.since)}" if history.since else "is empty"
    table = output.table(columns, rows, empty=empty)
    return f"{table}\nthe history {coverage}"


def group_table(views: Iterable[GroupView], now: datetime.datetime, *, empty: str) -> str:
    """Return a table of groups, or `empty` if there are none."""
    return output.table(_GROUP_COLUMNS, [_group_row(view, now) for view in views], empty=empty)


def _group_row(view: GroupView, now: datetime.datetime) -> tuple[str | int, ...]:
    since = {
        "due": f"waiting {format_duration(view.wait_seconds)}",
        "leased": f"{format_duration(view.lease_left_seconds)} left" if view.token else EMPTY_VALUE,
        "paused": output.relative_time(view.held_since, now),
        "halted": output.relative_time(view.held_since, now),
    }.get(view.state, output.relative_time(view.due_at, now))
    reason = output.reason_label(view.held_reason) if view.state == "halted" else view.held_reason
    label, _description = GROUP_STATES[get_display_state(view)]
    if view.state == "parked" and view.paused_topic:  # Only an operator can end this wait.
        since, reason = EMPTY_VALUE, f"{view.paused_topic} is paused"
    elif view._awaits_turn:
        since = "waiting for a turn"
    rate = f"rate {view.rate}" if view.rate else ""
    return (
        _group_name(view),
        view.tier,
        str(label),
        view.depth,
        since,
        view.deliveries,
        _holder(view) or EMPTY_VALUE,
        excerpt("; ".join(filter(None, (reason, rate, view.last_error)))) or EMPTY_VALUE,
    )


def _holder(view: GroupView) -> str:
    age = view.holder_silent_seconds or 0.0
    suffix = f" (last seen {format_duration(age)} ago)" if age > STALE_HEARTBEAT_SECONDS else ""
    return identifier(view.holder) + suffix


def _group_name(view: GroupView) -> str:
    """Return the group's name.

    For a concurrent group, append how many messages are being handled. If `view` describes one of
    those messages, append the message's id instead.
    """
    name = output.group_name(view.group, view.head_id)
    if view.is_started:
        return f"{name} {identifier(view.head_id)}"
    return f"{name} ({view.in_flight} of {view.width})" if view.width else name
