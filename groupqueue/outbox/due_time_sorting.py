"""Sort a large outbox backlog so that overdue messages are enqueued in order of due time.

A large backlog is sent to Redis in several calls, and this module only determines which rows go in
which call. Within each call, the rows are sorted by `order_rows` in lua/publish/_outbox.lua.
"""

from __future__ import annotations

from collections.abc import Sequence

from groupqueue.outbox.queries import Row


def due_ms(row: Row) -> int | None:
    """Return a scheduled message's due time, or None if it is enqueued on commit."""
    options = row.envelope.options
    if options is None or not options.due or options.hold:
        return None
    due = int(options.due) + (row.committed_ms if options.due.startswith("+") else 0)
    return due if due > row.committed_ms else None


def sort_by_enqueue_time(backlog: Sequence[Row]) -> list[Row]:
    """Sort rows by the time at which they would have been enqueued without an outage.

    The rows must be passed in insertion order.
    """
    floors: dict[str, int] = {}
    last_due: dict[tuple[str, str], int] = {}
    earliest: dict[int, tuple[int, int]] = {}
    ranks: dict[int, tuple[int, int]] = {}
    for row in backlog:
        group, options = row.envelope.group, row.envelope.options
        # Even if the publishers' clocks differ, a message is never placed before an earlier message
        # that has the same delay or is unscheduled.
        floor = max(floors.get(group, 0), row.committed_ms)
        ranks[row.key] = earliest[row.key] = (floor, floor)
        if options and (due := due_ms(row)):
            due = last_due[group, options.due] = max(due, last_due.get((group, options.due), 0))
            ranks[row.key] = (floor + 1, due) if due <= floor else (due, due)
        else:
            floors[group] = floor
    # The first use of a dedup key must reach the server before its duplicates.
    next_use: dict[str, Row] = {}
    for row in reversed(backlog):
        if (options := row.envelope.options) and options.dedup_key:
            later = next_use.get(options.dedup_key)
            if later and later.committed_ms < row.committed_ms + (options.dedup_ms or 0):
                ranks[row.key] = max(earliest[row.key], min(ranks[row.key], ranks[later.key]))
            next_use[options.dedup_key] = row
    return sorted(backlog, key=lambda row: ranks[row.key])
