"""What do workers and operators ask of a shard for periodic messages?"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core.calls.base import MAX_LISTED_PER_CALL, Reply, ScriptCall, validate_batch_size
from groupqueue.core.messages import Envelope
from groupqueue.core.rates import MAX_DIGITS


class TickResult(NamedTuple):
    """What became of a tick: a word of the script `tick`, and the server's time."""

    word: str
    now_ms: int


class LastTick(NamedTuple):
    """The last tick of a schedule; without values when no worker has looked at it yet."""

    times: str
    """When the schedule ticked by then, as text."""
    tick_ms: int
    became: str


class LastTicks(NamedTuple):
    """The last ticks of some schedules, and the server's time."""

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
    """Publish the message of a tick, unless that was done or decided before.

    Without `tick_ms` it is published now, whatever the schedule says.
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
    """Read the last ticks of the schedules of some topics, in their order.

    Without any it only tells the time.
    """
    if topics:
        validate_batch_size(topics, MAX_LISTED_PER_CALL, "schedules")

    def decode(reply: Reply) -> LastTicks:
        found = [
            LastTick(
                times.decode(errors="replace"),
                int(tick) if tick.isdigit() and len(tick) <= MAX_DIGITS else 0,
                became.decode(errors="replace"),
            )
            for times, tick, became in reply[1:]
        ]
        return LastTicks(reply[0], tuple(found))

    return ScriptCall("ticks", prefix, (len(topics), *topics), decode, repeatable=True)
