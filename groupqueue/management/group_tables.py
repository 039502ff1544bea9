"""Format lists of groups as terminal tables."""

from __future__ import annotations

import datetime
from collections.abc import Iterable

from groupqueue.common.time_formats import format_duration
from groupqueue.core.inspection.group_status import STALE_HEARTBEAT_SECONDS
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.management import output
from groupqueue.management.output import (
    EMPTY_VALUE,
    excerpt,
    identifier,
    relative_time,
)

_COLUMNS = ("group", "tier", "state", "messages", "time", "deliveries", "worker", "reason")


def group_table(views: Iterable[GroupView], now: datetime.datetime, *, empty: str) -> str:
    """Return a table of groups, or `empty` if there are none."""
    return output.table(_COLUMNS, [_group_row(view, now) for view in views], empty=empty)


def _group_row(view: GroupView, now: datetime.datetime) -> tuple[str | int, ...]:
    since = {
        "due": f"waiting {format_duration(view.wait_seconds)}",
        "leased": f"{format_duration(view.lease_left_seconds)} left" if view.token else EMPTY_VALUE,
        "paused": relative_time(view.held_since, now),
        "halted": relative_time(view.held_since, now),
    }.get(view.state, relative_time(view.due_at, now))
    rate = f"rate {view.rate}" if view.rate else ""
    return (
        _group_name(view),
        view.tier,
        view.state,
        view.depth,
        since,
        view.deliveries,
        _holder(view) or EMPTY_VALUE,
        excerpt("; ".join(filter(None, (view.held_reason, rate, view.last_error)))) or EMPTY_VALUE,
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
    name = identifier(view.group)
    if view.is_started:
        return f"{name} {identifier(view.head_id)}"
    return f"{name} ({view.in_flight} of {view.width})" if view.width else name
