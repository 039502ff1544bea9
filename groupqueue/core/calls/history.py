"""Script calls that record the outcomes of messages and move history between shards."""

from __future__ import annotations

from collections.abc import Sequence

from groupqueue.core.calls.common import (
    ScriptCall,
    decode_count,
    decode_success,
    encode_message_pairs,
)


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
