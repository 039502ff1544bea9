"""Format outbox, scheduled, dead-lettered and finished messages for the terminal."""

from __future__ import annotations

from groupqueue.actions.inactive_messages import RelatedMessages
from groupqueue.common.time_formats import format_duration, format_time
from groupqueue.core.message_history import History
from groupqueue.management import output
from groupqueue.management.output import EMPTY_VALUE, excerpt, identifier

MAX_LOOKUP_CALLS = 50
"""The maximum number of Redis calls per shard for `find` and `explain`.

This is enough to scan about 100,000 dead letters.
"""

_COLUMNS = ("message", "group", "topic")


def format_related(related: RelatedMessages) -> str:
    """Format the matching messages and history, with a note if the scan was incomplete."""
    rows = [
        (
            *_names(row.id, row.group, row.topic),
            "outbox",
            f"rejected: {excerpt(row.rejection)}" if row.rejection else "waiting",
        )
        for row in related.outbox
    ]
    rows += (
        (
            *_names(item.id, item.group, item.message.name if item.message else ""),
            "scheduled",
            f"due {format_time(item.due_at)}",
        )
        for item in related.scheduled
    )
    rows += (
        (*_names(letter.message.id, letter.group, letter.message.name), "dead", letter.entry)
        for letter in related.dead_letters
    )
    sources = ", ".join(related.incomplete)
    parts = (
        output.table((*_COLUMNS, "state", "detail"), rows),
        format_history(related.history) if related.history else "",
        sources and f"the search was incomplete; there may be more messages in: {sources}",
    )
    return "\n\n".join(filter(None, parts))


def format_history(history: History) -> str:
    """Return a table of finished messages, and a line that says how far back the history goes."""
    rows: list[tuple[str | int, ...]] = [
        (
            format_time(entry.finished_at),
            *_names(entry.id, entry.group, entry.name),
            entry.outcome,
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
    table = output.table(columns, rows, empty="no record of finished messages")
    return f"{table}\nthe history {coverage}"


def _names(*names: str) -> tuple[str, ...]:
    return tuple(identifier(name) or EMPTY_VALUE for name in names)
