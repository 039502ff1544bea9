"""Script calls that supersede messages and let them gather in windows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from groupqueue.core.calls.base import (
    Argument,
    Reply,
    ScriptCall,
    decode_count,
    encode_name,
    validate_batch_size,
)
from groupqueue.core.calls.workers import MAX_LEASES_PER_CALL
from groupqueue.core.messages import Lease, Leased
from groupqueue.core.rates import NO_RATES, Rates


class Survivor(NamedTuple):
    """The message of a leased group that supersedes all messages before it."""

    lease: Lease
    """The lease as it will be once this message is the head."""
    position: int
    """The message's index in its group. With 0, nothing is removed."""
    read_limit: int
    """The number of following messages to read."""
    window_ms: int = 0


class Candidates(NamedTuple):
    """The messages whose timestamps allow them to supersede a head. See `supersede.lua`."""

    status: Literal["ok", "more", "moved", "stale"]
    messages: Sequence[Leased]


class Window(NamedTuple):
    """How long the messages of a topic gather before a call."""

    topic: str
    duration_ms: int
    size: int = 0
    """The number of messages that ends the window, or 0 for no limit."""
    is_shared: bool = False
    """Whether the groups of a shard fill one batch together."""


def supersede(
    prefix: str, survivors: Sequence[Survivor], *, rates: Rates = NO_RATES
) -> ScriptCall[list[Candidates]]:
    """Make each survivor the only message of its lease, and read the messages after it."""
    validate_batch_size(survivors, MAX_LEASES_PER_CALL, "leases")

    def decode(reply: Reply) -> list[Candidates]:
        return [Candidates(row[0].decode(), list(map(Leased, row[1:]))) for row in reply]

    arguments = [*_encode_rates(rates), len(survivors)]
    for lease, position, limit, window_ms in survivors:
        arguments += (lease.key, lease.token, position, encode_name(lease.id), limit, window_ms)
    return ScriptCall("supersede", prefix, arguments, decode, repeatable=False)


def open_windows(
    prefix: str, window: Window, leases: Sequence[Lease], *, rates: Rates = NO_RATES
) -> ScriptCall[list[bool]]:
    """Park the groups whose heads must wait. The result says which leases were released."""
    validate_batch_size(leases, MAX_LEASES_PER_CALL, "leases")
    arguments = [*_encode_window(window), *_encode_rates(rates), len(leases)]
    for lease in leases:
        arguments += (lease.key, lease.token)
    return ScriptCall(
        "open_windows", prefix, arguments, lambda reply: list(map(bool, reply)), repeatable=False
    )


def sweep_windows(prefix: str, window: Window, *, interval_ms: int = 0) -> ScriptCall[int]:
    """Check a page of open windows, and count those that remain. A duration of 0 ends them."""
    arguments = [*_encode_window(window), interval_ms]
    return ScriptCall("sweep_windows", prefix, arguments, decode_count, repeatable=True)


def _encode_window(window: Window) -> list[Argument]:
    return [window.topic, window.duration_ms, window.size, int(window.is_shared)]


def _encode_rates(rates: Rates) -> list[Argument]:
    return [rate.argument if rate else "" for rate in (rates.queue, rates.group)]
