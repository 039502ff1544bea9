"""Script calls that coalesce messages, and open and close batching windows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from groupqueue.core.calls.common import (
    Argument,
    Reply,
    ScriptCall,
    decode_count,
    encode_name,
    validate_batch_size,
)
from groupqueue.core.calls.worker.leases import MAX_LEASES_PER_CALL, encode_rates
from groupqueue.core.messages import Lease, Leased
from groupqueue.core.rate_limits import NO_RATES, Rates


class Survivor(NamedTuple):
    """The message that coalescing keeps. It replaces the earlier messages in its group."""

    lease: Lease
    """The lease as it will be once this message is the head, including its delivery count."""
    position: int
    """The message's index in its group. If it is 0, no messages are removed."""
    read_limit: int
    """The number of following messages to read."""
    window_ms: int = 0
    kind: Literal["message", "task", "result"] = "message"
    """For a task, "result" if the removed calls must report the survivor's result."""
    any_order: bool = False
    """Whether the messages are interchangeable, so that an older one may replace a newer one."""
    tracks_ids: bool = False
    """Whether Redis remembers the ids of the removed messages, for `once` to record."""


class Candidates(NamedTuple):
    """The messages that may supersede a group's first message. See `supersede.lua`."""

    status: Literal["ok", "more", "moved", "stale"]
    messages: Sequence[Leased]
    superseded_ids: tuple[str, ...] = ()
    """With `tracks_ids`, the messages that the head has replaced, possibly under another lease."""
    failing_since_ms: int = 0
    """If this call has replaced a failing message, when the group began to fail."""


class Window(NamedTuple):
    """The period during which a topic's messages accumulate before the handler is called."""

    topic: str
    duration_ms: int
    size: int = 0
    """The message count at which the window closes early, or 0 for no limit."""
    is_shared: bool = False
    """Whether a batch combines messages from several groups on the same shard."""


def supersede(
    prefix: str, survivors: Sequence[Survivor], *, rates: Rates = NO_RATES
) -> ScriptCall[list[Candidates]]:
    """Coalesce messages by removing those that a newer message (a `Survivor`) replaces.

    Each survivor becomes the first message of its group and takes over the group's lease. The
    result lists the messages that follow each survivor.
    """
    validate_batch_size(survivors, MAX_LEASES_PER_CALL, "leases")

    def decode(reply: Reply) -> list[Candidates]:
        return [
            Candidates(
                status.decode(), list(map(Leased, elements)), tuple(ids.decode().split()), failed_ms
            )
            for status, ids, failed_ms, *elements in reply
        ]

    arguments = [*encode_rates(rates), len(survivors)]
    for lease, position, limit, window_ms, kind, any_order, tracks_ids in survivors:
        arguments += (lease.key, lease.token, position, encode_name(lease.id), limit, window_ms)
        arguments += (max(1, lease.deliveries), kind, int(any_order), int(tracks_ids))
    return ScriptCall("supersede", prefix, arguments, decode, repeatable=False)


def open_windows(
    prefix: str, window: Window, leases: Sequence[Lease], *, rates: Rates = NO_RATES
) -> ScriptCall[list[bool]]:
    """Release leases and park their groups until their batching windows close.

    The result has one boolean per lease, which is True if that lease was released.
    """
    validate_batch_size(leases, MAX_LEASES_PER_CALL, "leases")
    arguments = [*_encode_window(window), *encode_rates(rates), len(leases)]
    for lease in leases:
        arguments += (lease.key, lease.token)
    return ScriptCall(
        "open_windows", prefix, arguments, lambda reply: list(map(bool, reply)), repeatable=False
    )


def sweep_windows(prefix: str, window: Window, *, interval_ms: int = 0) -> ScriptCall[int]:
    """Check one page of a topic's batching windows, and close those that have a full batch.

    If the duration of `window` is 0, close the windows even if their batches aren't full. The
    result is the number of windows that are still open.
    """
    arguments = [*_encode_window(window), interval_ms]
    return ScriptCall("sweep_windows", prefix, arguments, decode_count, repeatable=True)


def _encode_window(window: Window) -> list[Argument]:
    return [window.topic, window.duration_ms, window.size, int(window.is_shared)]
