"""Script calls for periodic messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core.calls.base import MAX_LISTED_PER_CALL, Reply, ScriptCall, validate_batch_size
from groupqueue.core.messages import Envelope
from groupqueue.core.rate_limits import MAX_DIGITS


class TickResult(NamedTuple):
    """The status code returned by the `tick` script, and the server time."""

    word: str
    now_ms: int


class LastTick(NamedTuple):
    """A schedule's last tick. The fields are empty until a worker first checks the schedule."""

    times: str
    """The cron expression or interval that was in effect at the last tick."""
    tick_ms: int
    became: str


class LastTicks(NamedTuple):
    """The last tick of each requested schedule, and the server time."""

    now_ms: int
    ticks: tuple[LastTick, ...]


def tick(
    prefix: str,
    times: str,
    envelope: Envelope,
    *,
    tick_ms: int | None,
    since_ms: int = 0,
    late_ms: int | None = None,
    overlap: str = "queue",
    arrival: str = "fair",
    max_group_depth: int = 0,
) -> ScriptCall[TickResult]:
    """Publish the message for a scheduled run, unless that run was already published or skipped.

    If `tick_ms` is None, publish immediately regardless of the schedule.
    """
    arguments = (
        envelope.topic,
        times,
        "" if tick_ms is None else tick_ms,
        since_ms,
        "" if late_ms is None else late_ms,
        overlap,
        arrival,
        max_group_depth,
        envelope.group,
        envelope.tier,
        envelope.id,
        envelope.body,
    )
    return ScriptCall(
        "tick",
        prefix,
        arguments,
        lambda reply: TickResult(reply[0].decode(), reply[1]),
        repeatable=True,
    )


def ticks(prefix: str, topics: Sequence[str]) -> ScriptCall[LastTicks]:
    """Read the server time and the last tick of each topic's schedule."""
    if topics:
        validate_batch_size(topics, MAX_LISTED_PER_CALL, "schedules")

    def decode(reply: Reply) -> LastTicks:
        last_ticks = [
            LastTick(
                times.decode(errors="replace"),
                int(tick) if tick.isdigit() and len(tick) <= MAX_DIGITS else 0,
                outcome.decode(errors="replace"),
            )
            for times, tick, outcome in reply[1:]
        ]
        return LastTicks(reply[0], tuple(last_ticks))

    return ScriptCall("ticks", prefix, (len(topics), *topics), decode, repeatable=True)
