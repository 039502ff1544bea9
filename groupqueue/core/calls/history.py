"""Script calls that record the outcomes of messages, and read and move the history."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from groupqueue.core.calls.common import (
    MAX_LISTED_PER_CALL,
    Argument,
    ScriptCall,
    decode_count,
    decode_success,
    encode_message_pairs,
    validate_batch_size,
)


class HistoryPages(NamedTuple):
    """The reply of lua/history/read_history.lua."""

    now_ms: int
    oldest_us: int
    next_score: int
    pages: Sequence[tuple[int, bytes]]
    """The score and the content of each page."""


def read_history(
    prefix: str, start: int, *, until_us: int, text: bytes, max_bytes: int
) -> ScriptCall[HistoryPages]:
    """Read pages of the history, from the page with the score `start` to older ones."""
    arguments = (start, until_us, text, max_bytes)
    return ScriptCall("read_history", prefix, arguments, HistoryPages._make, repeatable=True)


def read_bodies(
    prefix: str, message_ids: Sequence[str], part: Literal["body", "entry"] = "body"
) -> ScriptCall[list[bytes]]:
    """Read the message body or the last status entry of up to 500 finished tasks.

    The result may omit the last tasks.
    """
    validate_batch_size(message_ids, MAX_LISTED_PER_CALL, "tasks")
    arguments: list[Argument] = [len(message_ids), part, *message_ids]
    return ScriptCall("read_bodies", prefix, arguments, list, repeatable=True)


def open_receipts(prefix: str, messages: Sequence[tuple[str, str]]) -> ScriptCall[int]:
    """Ask the server to record the outcomes of up to 200 messages when they finish.

    One call may not process all of the messages. The result is the number that it processed, and
    the caller must send the rest again.
    """
    return ScriptCall(
        "open_receipts", prefix, encode_message_pairs(messages), decode_count, repeatable=True
    )


def move_history(
    prefix: str, limits: bytes, added: Sequence[tuple[int, bytes]], deleted: Sequence[bytes] = ()
) -> ScriptCall[bool]:
    """Delete and insert history pages on a shard during resharding."""
    rows: list[tuple[int | str, bytes]] = [*(("", page) for page in deleted), *added]
    arguments = (limits, *(value for row in rows for value in row))
    return ScriptCall("move_history", prefix, arguments, decode_success, repeatable=True)
