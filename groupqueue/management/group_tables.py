"""How are groups listed in a terminal?"""

from __future__ import annotations

import datetime
from collections.abc import Iterable

from groupqueue.core.inspection.group_status import STALE_HEARTBEAT_SECONDS
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.management import output
from groupqueue.management.output import NOTHING, ago, humanised, identifier, note

_COLUMNS = ("group", "tier", "state", "messages", "since", "tries", "holder", "why")


def group_table(views: Iterable[GroupView], now: datetime.datetime, *, empty: str) -> str:
    """Return a row for each group, or `empty` without any."""
    return output.table(_COLUMNS, [_group_row(view, now) for view in views], empty=empty)


def _group_row(view: GroupView, now: datetime.datetime) -> tuple[str | int, ...]:
    since = {
        "due": f"waits {humanised(view.wait_seconds)}",
        "leased": f"{humanised(view.lease_left_seconds)} left" if view.token else NOTHING,
        "paused": ago(view.held_since, now),
        "halted": ago(view.held_since, now),
    }.get(view.state, ago(view.due_at, now))
    rate = f"rate {view.rate}" if view.rate else ""
    return (
        _group_name(view),
        view.tier,
        view.state,
        view.depth,
        since,
        view.deliveries,
        _holder(view) or NOTHING,
        note("; ".join(filter(None, (view.held_reason, rate, view.last_error)))) or NOTHING,
    )


def _holder(view: GroupView) -> str:
    silent = view.holder_silent_seconds or 0.0
    told = f" (silent {humanised(silent)})" if silent > STALE_HEARTBEAT_SECONDS else ""
    return identifier(view.holder) + told


def _group_name(view: GroupView) -> str:
    """Return a group's cell, with a started message's id or a wide group's width."""
    name = identifier(view.group)
    if view.is_started:
        return f"{name} {identifier(view.head_id)}"
    return f"{name} ({view.in_flight} of {view.width})" if view.width else name
