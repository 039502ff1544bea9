"""Script calls that read a shard's state without changing it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from groupqueue.core.calls.common import (
    MAX_LISTED_PER_CALL,
    Argument,
    Reply,
    ScriptCall,
    T,
    encode_message_pairs,
    encode_name,
    validate_batch_size,
    validate_limit,
    validate_start,
)

MAX_GROUPS_LISTED_PER_CALL = 200
MAX_WORKERS_LISTED_PER_CALL = 200
MAX_MINUTES_PER_CALL = 1500
MAX_ERRORS_COUNTED_PER_CALL = 10_000
MAX_LOOKUP_BYTES = 384 * 1024

LookupSource = Literal["scheduled", "dead", "history"]
FIRST_CURSORS: Mapping[LookupSource, bytes] = {"scheduled": b"0", "dead": b"+", "history": b"+inf"}
MessageSource = Literal["halted", "dead", "queued", "scheduled"]
LatePart = Literal["first", "errors", "failures", "groups"]
ScanSource = Literal["messages", "groups", "dead"]


def peek(
    prefix: str, group: str, start: int, limit: int, decode: Callable[[Reply], T]
) -> ScriptCall[T]:
    """Read a page of a group's messages, starting at index `start`."""
    arguments = (encode_name(group), validate_start(start), validate_limit(limit))
    return ScriptCall("peek", prefix, arguments, decode, repeatable=True)


def running(
    prefix: str, worker_ids: Sequence[str], *, max_bytes: int
) -> ScriptCall[list[list[bytes]]]:
    """Read the calls that up to 200 workers last reported."""
    validate_batch_size(worker_ids, MAX_WORKERS_LISTED_PER_CALL, "workers")
    arguments: list[Argument] = [max_bytes, len(worker_ids), *worker_ids]
    return ScriptCall("running", prefix, arguments, list, repeatable=True)


def explain(
    prefix: str, group: str, decode: Callable[[Reply], T], holder: str = ""
) -> ScriptCall[T]:
    """Read the full state of a group."""
    return ScriptCall("explain", prefix, (encode_name(group), holder), decode, repeatable=True)


def message_status(prefix: str, messages: Sequence[tuple[str, str]]) -> ScriptCall[list[Any]]:
    """Read the status of up to 200 messages, given as (group, id) pairs."""
    return ScriptCall(
        "message_status", prefix, encode_message_pairs(messages), list, repeatable=True
    )


def inspect(
    prefix: str,
    limit: int,
    decode: Callable[[Reply], T],
    workers: int = MAX_WORKERS_LISTED_PER_CALL,
    *,
    only: str = "",
) -> ScriptCall[T]:
    """Take a snapshot of a shard. See lua/inspection/inspect.lua for `only`."""
    arguments = (validate_limit(limit, MAX_GROUPS_LISTED_PER_CALL), workers, only)
    return ScriptCall("inspect", prefix, arguments, decode, repeatable=True)


def trend(
    prefix: str,
    minutes: int,
    last: int,
    decode: Callable[[Reply], T],
    *,
    step: int = 1,
    halted_cursor: str = "",
    read_topics: bool = True,
    labels: Sequence[str] = (),
) -> ScriptCall[T]:
    """Read per-minute statistics.

    `last` is the final minute to read, counted from the epoch, or 0 for the current minute.
    `minutes` is the number of rows, each of which covers `step` minutes. The reply may lack the
    older ones. `labels` selects only the handler metrics of those topics or tasks.
    """
    rows = validate_limit(minutes, MAX_MINUTES_PER_CALL)
    arguments = (rows, last, step, halted_cursor, int(read_topics), *map(encode_name, labels))
    return ScriptCall("trend", prefix, arguments, decode, repeatable=True)


def errors(prefix: str, cursor: str, limit: int) -> ScriptCall[list[Any]]:
    """Read a page of failing groups and their errors."""
    arguments = (cursor, validate_limit(limit, MAX_ERRORS_COUNTED_PER_CALL))
    return ScriptCall("errors", prefix, arguments, list, repeatable=True)


def find(
    prefix: str, source: str, cursor: str, names: int, *, pattern: bytes, text: str, limit: int
) -> ScriptCall[Any]:
    """Search a page of group names."""
    limit = validate_limit(limit, MAX_GROUPS_LISTED_PER_CALL)
    arguments = (source, cursor, names, pattern, encode_name(text), limit)
    return ScriptCall("find", prefix, arguments, list, repeatable=True)


def locate(
    prefix: str,
    source: str,
    cursor: str,
    limit: int,
    *,
    message_id: str,
    since_ms: int = 0,
    group: str = "",
) -> ScriptCall[Any]:
    """Search one page of `source` for a message id."""
    arguments = (source, cursor, limit, encode_name(message_id), since_ms, encode_name(group))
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


def leased(prefix: str, groups: Sequence[str]) -> ScriptCall[Any]:
    """Read the leased messages of up to 200 groups."""
    validate_batch_size(groups, MAX_GROUPS_LISTED_PER_CALL, "groups")
    arguments: list[Argument] = [len(groups), *map(encode_name, groups)]
    return ScriptCall("leased", prefix, arguments, list, repeatable=True)


class LatePage(NamedTuple):
    """A reply of lua/inspection/late.lua, whose header describes the fields."""

    now_ms: int
    rows: list[Any]
    failing: list[Any]
    tiers: list[Any]
    expiries: list[bytes]
    deferred: list[bytes]
    errors_cursor: bytes
    failures_cursor: bytes


def late(
    prefix: str,
    age_ms: int,
    part: LatePart = "first",
    *,
    cursor: bytes = b"0",
    groups: Sequence[bytes] = (),
) -> ScriptCall[LatePage]:
    """Read a part of the groups that are most likely to be late."""
    arguments = (age_ms, part, cursor, *groups)
    return ScriptCall("late", prefix, arguments, LatePage._make, repeatable=True)


def expired(prefix: str, decode: Callable[[Reply], T]) -> ScriptCall[T]:
    """Read the latest message of each topic or task that failed and then expired."""
    return ScriptCall("expired", prefix, (), decode, repeatable=True)


def held(prefix: str, cursor: str, limit: int, decode: Callable[[Reply], T]) -> ScriptCall[T]:
    """Read a page of paused and halted groups."""
    arguments = (cursor, validate_limit(limit, MAX_GROUPS_LISTED_PER_CALL))
    return ScriptCall("held", prefix, arguments, decode, repeatable=True)


class SourcePage(NamedTuple):
    """A page of search results from one source. The last page has an empty cursor."""

    cursor: bytes
    omitted: int
    rows: list[Any]


class LookupPage(NamedTuple):
    """A page of results returned by lua/inspection/lookup.lua."""

    now_ms: int
    oldest_ms: int | None
    limits: bytes
    sources: Mapping[LookupSource, SourcePage]


def lookup(
    prefix: str,
    cursors: Mapping[LookupSource, bytes],
    *,
    group: bytes = b"",
    text: bytes = b"",
    limit: int = 1,
    max_bytes: int = MAX_LOOKUP_BYTES,
) -> ScriptCall[LookupPage]:
    """Search the next page of each source listed in `cursors`.

    The sources are the scheduled messages, the dead letters and the history.
    """
    arguments: list[Argument] = [group, text, limit, max_bytes]
    arguments += (cursors.get(name, b"") for name in FIRST_CURSORS)
    return ScriptCall("lookup", prefix, arguments, _decode_lookup, repeatable=True)


def sample(prefix: str, size: int, seed: int = 0) -> ScriptCall[list[Any]]:
    """Read a weighted sample of the messages in a shard's groups. Each `seed` gives another."""
    return ScriptCall("sample", prefix, (size, seed), list, repeatable=True)


class IdPage(NamedTuple):
    """A page of message ids returned by lua/inspection/scan_ids.lua."""

    version: bytes
    ids: list[str]
    finished: int
    cursor: str


def scan_ids(
    prefix: str, source: ScanSource, items: Sequence[tuple[str, str]]
) -> ScriptCall[IdPage]:
    """Read one page of message ids. Each entry in `items` is a (group, cursor) pair."""
    validate_batch_size(items, MAX_LISTED_PER_CALL, "items")
    parts = (encode_name(part) for item in items for part in item)
    arguments = (source, len(items), *parts)
    return ScriptCall("scan_ids", prefix, arguments, _decode_page, repeatable=True)


class ScanPosition(NamedTuple):
    """Where lua/inspection/scan_messages.lua continues. The default is the start of a source."""

    cursor: str = "0"
    following: str = "0"
    name: bytes = b""
    unread: int = 0


class ScannedPage(NamedTuple):
    """A page of (group, element, dead letter entry) rows. The last page has no position."""

    rows: list[list[bytes]]
    position: ScanPosition | None = None


def scan_messages(
    prefix: str, source: MessageSource | Literal["moving"], limit: int, position: ScanPosition
) -> ScriptCall[ScannedPage]:
    """Read up to `limit` of a source's messages."""
    arguments = (source, validate_limit(limit), *position)
    return ScriptCall("scan_messages", prefix, arguments, _decode_scanned, repeatable=True)


def _decode_scanned(reply: Reply) -> ScannedPage:
    if len(reply) == 1:
        return ScannedPage(reply[0])
    cursor, following, name, unread = reply[1]
    return ScannedPage(reply[0], ScanPosition(cursor.decode(), following.decode(), name, unread))


def _decode_lookup(reply: Reply) -> LookupPage:
    now_ms, oldest_us, limits, *pages = reply
    sources = dict(zip(FIRST_CURSORS, map(SourcePage._make, pages), strict=True))
    return LookupPage(now_ms, int(oldest_us[:17]) // 1000 if oldest_us else None, limits, sources)


def _decode_page(reply: Reply) -> IdPage:
    version, ids, finished, cursor = reply
    decoded = [message_id.decode(errors="surrogateescape") for message_id in ids]
    return IdPage(version, decoded, finished, cursor.decode())
