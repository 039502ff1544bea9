"""Script calls for scheduled and periodic messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from groupqueue.core.calls.common import (
    MAX_LISTED_PER_CALL,
    OperatorAction,
    Reply,
    ScriptCall,
    T,
    decode_status,
    decode_success,
    encode_name,
    validate_batch_size,
    validate_limit,
    validate_start,
)
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.core.rate_limits import MAX_DIGITS
from groupqueue.core.validators import validate_string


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
    is_paused: bool = False
    message_id: str = ""
    """The last message that was published, by a tick or by an operator."""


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
    operation: str = "",
    name: str = "",
) -> ScriptCall[TickResult]:
    """Publish the message for a scheduled run, unless that run was already published or skipped.

    If `tick_ms` is None, publish immediately regardless of the schedule. Workers submit the same
    message id, so `operation` tells a retry from another worker's call. `name` identifies the
    schedule, and defaults to the message's topic.
    """
    options = envelope.options or EnvelopeOptions()
    arguments = (
        name or envelope.topic,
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
        operation or envelope.id,
        options.expires_ms or 0,
        envelope.result_ms,
        envelope.topic,
        options.width or 0,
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
                bool(is_paused),
                message_id.decode(errors="replace"),
            )
            for times, tick, outcome, is_paused, message_id in reply[1:]
        ]
        return LastTicks(reply[0], tuple(last_ticks))

    return ScriptCall("ticks", prefix, (len(topics), *topics), decode, repeatable=True)


def note_unloaded(prefix: str, versions: Sequence[str]) -> ScriptCall[list[int]]:
    """Record that no worker has loaded these schedules. Return since when, in milliseconds."""
    validate_batch_size(versions, MAX_LISTED_PER_CALL, "schedules")
    arguments: list[int | str] = [len(versions), *versions]
    return ScriptCall("note_unloaded", prefix, arguments, list, repeatable=True, fail_fast=True)


def list_scheduled(
    prefix: str, start: int, limit: int, decode: Callable[[Reply], T]
) -> ScriptCall[T]:
    """Read a page of scheduled messages, ordered by due time."""
    arguments = (validate_start(start), validate_limit(limit))
    return ScriptCall("list_scheduled", prefix, arguments, decode, repeatable=True)


def cancel(prefix: str, message_id: str, *, operation: str = "") -> ScriptCall[str]:
    """Cancel a scheduled message. The result is a status code, "ok" on success."""
    validate_string("message_id", message_id)
    arguments = (encode_name(message_id), operation or new_id())
    action = OperatorAction(cancelled_ids=[message_id])
    return ScriptCall("cancel", prefix, arguments, decode_status, repeatable=True, action=action)


def reschedule(prefix: str, message_id: str, due: str) -> ScriptCall[bool]:
    """Change a message's due time. The result is False if the message isn't scheduled."""
    validate_string("message_id", message_id)
    arguments = (encode_name(message_id), due, "")
    action = OperatorAction(rescheduled_id=message_id)
    return ScriptCall(
        "reschedule", prefix, arguments, decode_success, repeatable=True, action=action
    )


def correct_due_time(
    prefix: str, message_id: str, due_ms: int, replaces_ms: int | None
) -> ScriptCall[int | None]:
    """Give a message the due time of its kept row, but only if it is due at `replaces_ms`.

    The result is the message's due time after the call, or None if the message isn't scheduled.
    """

    def decode(reply: Reply) -> int | None:
        return int(reply[1]) if reply[0] == b"due" else None

    # No message is due at -1, so such a call only reads.
    arguments = (encode_name(message_id), due_ms, -1 if replaces_ms is None else replaces_ms)
    action = OperatorAction(rescheduled_id=message_id)
    return ScriptCall("reschedule", prefix, arguments, decode, repeatable=True, action=action)
