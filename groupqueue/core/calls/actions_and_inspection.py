"""Script calls for operator actions and inspection."""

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
)
from groupqueue.core.identifiers import new_id
from groupqueue.core.rate_limits import format_rate
from groupqueue.core.validators import validate_string

MAX_PURGED_PER_CALL = 100
MAX_REDRIVEN_PER_CALL = 100
MAX_DROPPED_PER_CALL = 500
MAX_GROUPS_LISTED_PER_CALL = 200
MAX_WORKERS_LISTED_PER_CALL = 200
MAX_FOLLOWED_PER_CALL = 200
MAX_MINUTES_PER_CALL = 120
MAX_ERRORS_COUNTED_PER_CALL = 10_000


def pause(prefix: str, group: str, why: str, *, operation: str = "") -> ScriptCall[bool]:
    """Pause a group. The result is False if it is already paused or halted."""
    arguments = (encode_name(group), to_single_line(why), operation or new_id())
    return ScriptCall("pause", prefix, arguments, decode_success, repeatable=True)


def resume(
    prefix: str, group: str, *, halted_at: datetime.datetime | None = None, operation: str = ""
) -> ScriptCall[bool]:
    """Resume a group. The result is False if it is neither paused nor halted.

    If `halted_at` is given, resume the group only if its current halt began at that time.
    """
    halted_ms = "" if halted_at is None else round(halted_at.timestamp() * 1000)
    arguments = (encode_name(group), halted_ms, operation or new_id())
    return ScriptCall("resume", prefix, arguments, decode_success, repeatable=True)


def stop(prefix: str, why: str, *, operation: str = "") -> ScriptCall[bool]:
    """Stop all deliveries from a shard. The result is False if it is already stopped."""
    arguments = (to_single_line(why), operation or new_id())
    return ScriptCall("stop", prefix, arguments, decode_success, repeatable=True)


def start(prefix: str, *, operation: str = "") -> ScriptCall[bool]:
    """Restart deliveries from a shard. The result is False if it isn't stopped."""
    return ScriptCall("start", prefix, (operation or new_id(),), decode_success, repeatable=True)


class RateChange(NamedTuple):
    """The result of a `rate` call."""

    former: str
    """The previous rate limit, such as "10/m"."""
    cursor: str
    """Cursor for the next page of a concurrent group's in-progress messages; "0" when done."""


def rate(
    prefix: str, group: str, argument: str, cursor: str = "0", *, operation: str = ""
) -> ScriptCall[RateChange]:
    """Set the rate limit of a group, or of the queue if `group` is empty."""
    return ScriptCall(
        "rate",
        prefix,
        (encode_name(group), argument, cursor, operation or new_id()),
        lambda reply: RateChange(format_rate(reply[0]), reply[1].decode()),
        repeatable=True,
    )


def skip(prefix: str, group: str, message_id: str, *, operation: str = "") -> ScriptCall[str]:
    """Move a group's first message to the dead letters.

    The result is "ok" on success, "leased" if a worker holds the message, or "moved" if
    `message_id` is not the group's first message.
    """
    validate_string("message_id", message_id)
    arguments = (encode_name(group), encode_name(message_id), operation or new_id())
    return ScriptCall("skip", prefix, arguments, decode_status, repeatable=True)


class TierChange(NamedTuple):
    """The result of a `set_tier` call."""

    is_known: bool
    """Whether the group has messages."""
    cursor: str
    """Cursor for the next page of a concurrent group's in-progress messages; "0" when done."""


def set_tier(prefix: str, group: str, tier: int, cursor: str = "0") -> ScriptCall[TierChange]:
    """Move a group and its waiting messages to another priority tier.

    A concurrent group's in-progress messages are moved too, one page per call.
    """
    arguments = (encode_name(group), tier, cursor)
    return ScriptCall(
        "set_tier",
        prefix,
        arguments,
        lambda reply: TierChange(reply[0] == b"ok", reply[1].decode()),
        repeatable=True,
    )


def release(
    prefix: str,
    group: str,
    token: int | None = None,
    *,
    max_token: int | None = None,
    operation: str = "",
) -> ScriptCall[bool]:
    """Release a group's lease.

    The result is False if the group isn't leased or if `token` doesn't match the lease.
    """
    arguments = (
        encode_name(group),
        "" if token is None else token,
        "" if max_token is None else max_token,
        operation or new_id(),
    )
    return ScriptCall("release", prefix, arguments, decode_success, repeatable=True)


class PurgeResult(NamedTuple):
    """The number of groups and messages deleted by a purge."""

    groups: int
    messages: int


def purge(prefix: str, groups: Sequence[str]) -> ScriptCall[PurgeResult]:
    """Delete all messages of up to 100 groups, including leased messages."""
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
    """Read the dead letters between two entry ids."""
    validate_limit(limit)
    order = "newest" if newest_first else "oldest"
    return ScriptCall("letters", prefix, (first, last, limit, order), decode, repeatable=True)


def redrive(prefix: str, entries: Sequence[str], *, to_tail: bool = False) -> ScriptCall[int]:
    """Redrive up to 100 dead letters, given oldest first. The result is the number redriven."""
    validate_batch_size(entries, MAX_REDRIVEN_PER_CALL, "dead letters")
    arguments: list[Argument] = ["tail" if to_tail else "front", len(entries), *entries]
    return ScriptCall("redrive", prefix, arguments, decode_count, repeatable=True)


def drop(prefix: str, entries: Sequence[str]) -> ScriptCall[int]:
    """Delete up to 500 dead letters. The result is the number deleted."""
    validate_batch_size(entries, MAX_DROPPED_PER_CALL, "dead letters")
    return ScriptCall("drop", prefix, (len(entries), *entries), decode_count, repeatable=True)


def agenda(prefix: str, start: int, limit: int, decode: Callable[[Reply], T]) -> ScriptCall[T]:
    """Read a page of scheduled messages, ordered by due time."""
    arguments = (validate_start(start), validate_limit(limit))
    return ScriptCall("agenda", prefix, arguments, decode, repeatable=True)


def peek(
    prefix: str, group: str, start: int, limit: int, decode: Callable[[Reply], T]
) -> ScriptCall[T]:
    """Read a page of a group's messages, starting at index `start`."""
    arguments = (encode_name(group), validate_start(start), validate_limit(limit))
    return ScriptCall("peek", prefix, arguments, decode, repeatable=True)


def explain(
    prefix: str, group: str, decode: Callable[[Reply], T], holder: str = ""
) -> ScriptCall[T]:
    """Read the full state of a group."""
    return ScriptCall("explain", prefix, (encode_name(group), holder), decode, repeatable=True)


def follow(
    prefix: str, messages: Sequence[tuple[str, str]], decode: Callable[[Reply], T]
) -> ScriptCall[T]:
    """Read the status of up to 200 messages, given as (group, id) pairs."""
    return ScriptCall("follow", prefix, _encode_followed(messages), decode, repeatable=True)


def watch(prefix: str, messages: Sequence[tuple[str, str]]) -> ScriptCall[int]:
    """Ask the server to record the outcomes of up to 200 messages when they finish.

    One call may not process all of the messages. The result is the number that it processed, and
    the caller must send the rest again.
    """
    return ScriptCall("watch", prefix, _encode_followed(messages), decode_count, repeatable=True)


def _encode_followed(messages: Sequence[tuple[str, str]]) -> list[Argument]:
    validate_batch_size(messages, MAX_FOLLOWED_PER_CALL, "messages")
    arguments: list[Argument] = [len(messages)]
    for group, message_id in messages:
        arguments += (encode_name(group), encode_name(message_id))
    return arguments


def inspect(
    prefix: str,
    limit: int,
    decode: Callable[[Reply], T],
    workers: int = MAX_WORKERS_LISTED_PER_CALL,
) -> ScriptCall[T]:
    """Take a snapshot of a shard."""
    arguments = (validate_limit(limit, MAX_GROUPS_LISTED_PER_CALL), workers)
    return ScriptCall("inspect", prefix, arguments, decode, repeatable=True)


def trend(
    prefix: str,
    minutes: int,
    last: int,
    decode: Callable[[Reply], T],
    *,
    step: int = 1,
    count_halted: bool = False,
) -> ScriptCall[T]:
    """Read per-minute statistics.

    `last` is the final minute to read, counted from the epoch, or 0 for the current minute.
    `minutes` is the number of rows, each of which covers `step` minutes.
    """
    arguments = (validate_limit(minutes, MAX_MINUTES_PER_CALL), last, step, int(count_halted))
    return ScriptCall("trend", prefix, arguments, decode, repeatable=True)


def errors(prefix: str, cursor: str, limit: int, decode: Callable[[Reply], T]) -> ScriptCall[T]:
    """Read a page of failing groups and their errors."""
    arguments = (cursor, validate_limit(limit, MAX_ERRORS_COUNTED_PER_CALL))
    return ScriptCall("errors", prefix, arguments, decode, repeatable=True)


def find(
    prefix: str, source: str, cursor: str, names: int, *, pattern: bytes, text: str, limit: int
) -> ScriptCall[Any]:
    """Search a page of group names."""
    limit = validate_limit(limit, MAX_GROUPS_LISTED_PER_CALL)
    arguments = (source, cursor, names, pattern, encode_name(text), limit)
    return ScriptCall("find", prefix, arguments, list, repeatable=True)


def locate(
    prefix: str, source: str, cursor: str, limit: int, *, message_id: str, since_ms: int
) -> ScriptCall[Any]:
    """Search one page of `source` for a message id."""
    arguments = (source, cursor, limit, message_id, since_ms)
    return ScriptCall("locate", prefix, arguments, list, repeatable=True)


def rank(prefix: str, order: str, cursor: str, names: int, limit: int) -> ScriptCall[Any]:
    """Scan one page of groups and return the top `limit` of them, sorted by `order`.

    `names` is the approximate number of groups to scan.
    """
    return ScriptCall("rank", prefix, (order, cursor, names, limit), list, repeatable=True)


def describe(prefix: str, groups: Sequence[str]) -> ScriptCall[Any]:
    """Read the state of up to 200 groups."""
    validate_batch_size(groups, MAX_GROUPS_LISTED_PER_CALL, "groups")
    arguments: list[Argument] = [len(groups), *map(encode_name, groups)]
    return ScriptCall("describe", prefix, arguments, list, repeatable=True)


def held(prefix: str, cursor: str, limit: int, decode: Callable[[Reply], T]) -> ScriptCall[T]:
    """Read a page of paused and halted groups."""
    arguments = (cursor, validate_limit(limit, MAX_GROUPS_LISTED_PER_CALL))
    return ScriptCall("held", prefix, arguments, decode, repeatable=True)


def note(prefix: str, fields: Mapping[str, str], *, operation: str = "") -> ScriptCall[bool]:
    """Append an entry to the audit log."""
    arguments: list[Argument] = [operation or new_id()]
    for name, value in fields.items():
        arguments += (name, truncate_for_storage(value))
    return ScriptCall("note", prefix, arguments, decode_success, repeatable=True)


def actions(
    prefix: str, target: str, start: str, limit: int, decode: Callable[[Reply], T]
) -> ScriptCall[T]:
    """Read a page of the audit log, newest first."""
    arguments = (truncate_for_storage(target), start, validate_limit(limit))
    return ScriptCall("actions", prefix, arguments, decode, repeatable=True)
