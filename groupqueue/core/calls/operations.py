"""What do operators ask of a shard, from the admin, the command line or Python?"""

from __future__ import annotations

import datetime
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from groupqueue.core.calls.base import (
    Argument,
    Reply,
    ScriptCall,
    T,
    decode_count,
    decode_status,
    decode_success,
    encode_name,
    to_single_line,
    truncate_for_storage,
    validate_batch_size,
    validate_limit,
    validate_start,
    validate_string,
)
from groupqueue.core.identifiers import new_id
from groupqueue.core.rates import format_rate

MAX_PURGED_PER_CALL = 100
MAX_REDRIVEN_PER_CALL = 100
MAX_DROPPED_PER_CALL = 500
MAX_GROUPS_LISTED_PER_CALL = 200
MAX_WORKERS_LISTED_PER_CALL = 200
MAX_FOLLOWED_PER_CALL = 200
MAX_MINUTES_PER_CALL = 120
MAX_ERRORS_COUNTED_PER_CALL = 10_000


def pause(prefix: str, group: str, why: str, *, operation: str = "") -> ScriptCall[bool]:
    """Pause a group; False when it was paused or halted already."""
    arguments = (encode_name(group), to_single_line(why), operation or new_id())
    return ScriptCall("pause", prefix, arguments, decode_success, repeatable=True)


def resume(
    prefix: str, group: str, *, halted_at: datetime.datetime | None = None, operation: str = ""
) -> ScriptCall[bool]:
    """Let a paused or halted group go on; False when it was neither.

    With `halted_at`, only if it was halted at that moment and has not gone on since.
    """
    halted_ms = "" if halted_at is None else round(halted_at.timestamp() * 1000)
    arguments = (encode_name(group), halted_ms, operation or new_id())
    return ScriptCall("resume", prefix, arguments, decode_success, repeatable=True)


def stop(prefix: str, why: str, *, operation: str = "") -> ScriptCall[bool]:
    """Pause all of a queue; False when it is paused already."""
    arguments = (to_single_line(why), operation or new_id())
    return ScriptCall("stop", prefix, arguments, decode_success, repeatable=True)


def start(prefix: str, *, operation: str = "") -> ScriptCall[bool]:
    """Let a stopped queue go on; False when it was not stopped."""
    return ScriptCall("start", prefix, (operation or new_id(),), decode_success, repeatable=True)


class RateChange(NamedTuple):
    """The result of a change of a rate."""

    former: str
    """The former rate, as people write it."""
    cursor: str
    """With this the next call goes on with a wide group's started messages; "0" at the end."""


def rate(
    prefix: str, group: str, argument: str, cursor: str = "0", *, operation: str = ""
) -> ScriptCall[RateChange]:
    """Set how often messages of a group, or for "" of the queue, may be delivered."""
    return ScriptCall(
        "rate",
        prefix,
        (encode_name(group), argument, cursor, operation or new_id()),
        lambda reply: RateChange(format_rate(reply[0]), reply[1].decode()),
        repeatable=True,
    )


def skip(prefix: str, group: str, message_id: str, *, operation: str = "") -> ScriptCall[str]:
    """Dead-letter a group's head; the result is the script's word: ok, leased or moved."""
    validate_string(message_id, "a message's id")
    arguments = (encode_name(group), encode_name(message_id), operation or new_id())
    return ScriptCall("skip", prefix, arguments, decode_status, repeatable=True)


class TierChange(NamedTuple):
    """The result of a call of set_tier."""

    is_known: bool
    """Whether the group has messages."""
    cursor: str
    """With this the next call goes on with a wide group's started messages; "0" at the end."""


def set_tier(prefix: str, group: str, tier: int, cursor: str = "0") -> ScriptCall[TierChange]:
    """Move a group with its backlog into another tier; of started messages it moves a page."""
    arguments = (encode_name(group), tier, cursor)
    return ScriptCall(
        "set_tier",
        prefix,
        arguments,
        lambda reply: TierChange(reply[0] == b"ok", reply[1].decode()),
        repeatable=True,
    )


def release(
    prefix: str, group: str, token: int | None = None, *, operation: str = ""
) -> ScriptCall[bool]:
    """End a group's lease, with a token only that one; False when there is no such lease."""
    arguments = (encode_name(group), "" if token is None else token, operation or new_id())
    return ScriptCall("release", prefix, arguments, decode_success, repeatable=True)


class PurgeResult(NamedTuple):
    """How much a purge threw away."""

    groups: int
    messages: int


def purge(prefix: str, groups: Sequence[str]) -> ScriptCall[PurgeResult]:
    """Throw the messages of up to 100 groups away, leased ones included."""
    validate_batch_size(groups, MAX_PURGED_PER_CALL, "groups")
    arguments: list[Argument] = [len(groups), *map(encode_name, groups)]
    return ScriptCall(
        "purge", prefix, arguments, lambda reply: PurgeResult(*reply), repeatable=True
    )


def letters(
    prefix: str,
    first: str,
    last: str,
    limit: int,
    *,
    newest_first: bool,
    decode: Callable[[Reply], T],
) -> ScriptCall[T]:
    """Read dead letters between two entry ids; core.inspection.details has the decoder."""
    validate_limit(limit)
    order = "newest" if newest_first else "oldest"
    return ScriptCall("letters", prefix, (first, last, limit, order), decode, repeatable=True)


def redrive(prefix: str, entries: Sequence[str], *, to_tail: bool = False) -> ScriptCall[int]:
    """Put up to 100 dead letters back, given oldest first; the result counts them."""
    validate_batch_size(entries, MAX_REDRIVEN_PER_CALL, "dead letters")
    arguments: list[Argument] = ["tail" if to_tail else "front", len(entries), *entries]
    return ScriptCall("redrive", prefix, arguments, decode_count, repeatable=True)


def drop(prefix: str, entries: Sequence[str]) -> ScriptCall[int]:
    """Throw up to 500 dead letters away; the result counts them."""
    validate_batch_size(entries, MAX_DROPPED_PER_CALL, "dead letters")
    return ScriptCall("drop", prefix, (len(entries), *entries), decode_count, repeatable=True)


def agenda(prefix: str, start: int, limit: int, decode: Callable[[Reply], T]) -> ScriptCall[T]:
    """Read scheduled messages, soonest first; decoded by core.inspection.details."""
    arguments = (validate_start(start), validate_limit(limit))
    return ScriptCall("agenda", prefix, arguments, decode, repeatable=True)


def peek(
    prefix: str, group: str, start: int, limit: int, decode: Callable[[Reply], T]
) -> ScriptCall[T]:
    """Read a group's messages from index `start` on; decoded by core.inspection.details."""
    arguments = (encode_name(group), validate_start(start), validate_limit(limit))
    return ScriptCall("peek", prefix, arguments, decode, repeatable=True)


def explain(
    prefix: str, group: str, decode: Callable[[Reply], T], holder: str = ""
) -> ScriptCall[T]:
    """Ask for everything about one group; decoded by core.inspection.details."""
    return ScriptCall("explain", prefix, (encode_name(group), holder), decode, repeatable=True)


def follow(
    prefix: str, messages: Sequence[tuple[str, str]], decode: Callable[[Reply], T]
) -> ScriptCall[T]:
    """Ask what has become of up to 200 messages, given by group and id; decoded by
    core.inspection.message_status."""
    validate_batch_size(messages, MAX_FOLLOWED_PER_CALL, "messages")
    arguments: list[Argument] = [len(messages)]
    for group, identifier in messages:
        arguments += (encode_name(group), encode_name(identifier))
    return ScriptCall("follow", prefix, arguments, decode, repeatable=True)


def inspect(
    prefix: str,
    limit: int,
    decode: Callable[[Reply], T],
    workers: int = MAX_WORKERS_LISTED_PER_CALL,
) -> ScriptCall[T]:
    """Take a snapshot of the shard for people; decoded by core.inspection.snapshot."""
    arguments = (validate_limit(limit, MAX_GROUPS_LISTED_PER_CALL), workers)
    return ScriptCall("inspect", prefix, arguments, decode, repeatable=True)


def trend(prefix: str, minutes: int, last: int, decode: Callable[[Reply], T]) -> ScriptCall[T]:
    """Read what happened in some minutes; `last` is counted since the epoch, 0 is the running one.

    core.inspection.trends has the decoder.
    """
    arguments = (validate_limit(minutes, MAX_MINUTES_PER_CALL), last)
    return ScriptCall("trend", prefix, arguments, decode, repeatable=True)


def errors(prefix: str, cursor: str, limit: int, decode: Callable[[Reply], T]) -> ScriptCall[T]:
    """Count a page of the groups with an error by kind; decoded by
    core.operations.error_summary."""
    arguments = (cursor, validate_limit(limit, MAX_ERRORS_COUNTED_PER_CALL))
    return ScriptCall("errors", prefix, arguments, decode, repeatable=True)


def find(
    prefix: str, source: str, cursor: str, names: int, *, pattern: bytes, text: str, limit: int
) -> ScriptCall[Any]:
    """Look for groups among a page of names; core.inspection.search reads the reply."""
    limit = validate_limit(limit, MAX_GROUPS_LISTED_PER_CALL)
    arguments = (source, cursor, names, pattern, encode_name(text), limit)
    return ScriptCall("find", prefix, arguments, list, repeatable=True)


def locate(
    prefix: str, source: str, cursor: str, limit: int, *, message_id: str, since_ms: int
) -> ScriptCall[Any]:
    """Look for a message in a page of a source; core.inspection.search reads the reply."""
    arguments = (source, cursor, limit, message_id, since_ms)
    return ScriptCall("locate", prefix, arguments, list, repeatable=True)


def rank(prefix: str, order: str, cursor: str, names: int, most: int) -> ScriptCall[Any]:
    """Find the groups of a page that come first in an order; core.inspection.ranking reads the
    reply."""
    return ScriptCall("rank", prefix, (order, cursor, names, most), list, repeatable=True)


def describe(prefix: str, groups: Sequence[str]) -> ScriptCall[Any]:
    """Ask what is known of up to 200 groups; core.inspection.ranking reads the reply."""
    validate_batch_size(groups, MAX_GROUPS_LISTED_PER_CALL, "groups")
    arguments: list[Argument] = [len(groups), *map(encode_name, groups)]
    return ScriptCall("describe", prefix, arguments, list, repeatable=True)


def held(prefix: str, cursor: str, limit: int, decode: Callable[[Reply], T]) -> ScriptCall[T]:
    """Read a page of the groups that are paused or halted; decoded by core.inspection.snapshot."""
    arguments = (cursor, validate_limit(limit, MAX_GROUPS_LISTED_PER_CALL))
    return ScriptCall("held", prefix, arguments, decode, repeatable=True)


def note(prefix: str, fields: Mapping[str, str], *, operation: str = "") -> ScriptCall[bool]:
    """Write what an operator has done into the log; core.operations.audit_log has the fields."""
    arguments: list[Argument] = [operation or new_id()]
    for name, value in fields.items():
        arguments += (name, truncate_for_storage(value))
    return ScriptCall("note", prefix, arguments, decode_success, repeatable=True)


def actions(
    prefix: str, target: str, start: str, limit: int, decode: Callable[[Reply], T]
) -> ScriptCall[T]:
    """Read a page of the log, newest first; decoded by core.operations.audit_log."""
    arguments = (truncate_for_storage(target), start, validate_limit(limit))
    return ScriptCall("actions", prefix, arguments, decode, repeatable=True)
