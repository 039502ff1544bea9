"""The call that lists the ids of stored messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from groupqueue.core.calls.base import (
    MAX_LISTED_PER_CALL,
    Reply,
    ScriptCall,
    encode_name,
    validate_batch_size,
)

ScanSource = Literal["messages", "groups", "dead"]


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
    arguments = (source, len(items), *(encode_name(part) for item in items for part in item))
    return ScriptCall("scan_ids", prefix, arguments, _decode_page, repeatable=True)


def _decode_page(reply: Reply) -> IdPage:
    version, ids, finished, cursor = reply
    decoded = [message_id.decode(errors="surrogateescape") for message_id in ids]
    return IdPage(version, decoded, finished, cursor.decode())
