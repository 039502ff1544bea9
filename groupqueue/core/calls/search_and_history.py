"""Script calls that search and sample messages, and migrate history between shards."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple, TypeVar

from groupqueue.core.calls.base import Argument, Reply, ScriptCall, decode_success

_T = TypeVar("_T")
LookupSource = Literal["scheduled", "dead", "history"]

FIRST_CURSORS: Mapping[LookupSource, bytes] = {"scheduled": b"0", "dead": b"+", "history": b"+inf"}
MAX_LOOKUP_BYTES = 5 * 1024 * 1024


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


def move_history(
    prefix: str, limits: bytes, added: Sequence[tuple[int, bytes]], deleted: Sequence[bytes] = ()
) -> ScriptCall[bool]:
    """Delete and insert history pages on a shard during resharding."""
    rows: list[tuple[int | str, bytes]] = [*(("", page) for page in deleted), *added]
    arguments = (limits, *(value for row in rows for value in row))
    return ScriptCall("move_history", prefix, arguments, decode_success, repeatable=True)


def sample(prefix: str, size: int, decode: Callable[[Reply], _T]) -> ScriptCall[_T]:
    """Read a weighted sample of the messages in a shard's groups."""
    return ScriptCall("sample", prefix, (size,), decode, repeatable=True)


def _decode_lookup(reply: Reply) -> LookupPage:
    now_ms, oldest_us, limits, *pages = reply
    sources = dict(zip(FIRST_CURSORS, map(SourcePage._make, pages), strict=True))
    return LookupPage(now_ms, int(oldest_us[:17]) // 1000 if oldest_us else None, limits, sources)
