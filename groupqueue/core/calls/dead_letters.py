"""Script calls that create, read, redrive and delete dead letters."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from groupqueue.core.calls.common import (
    MAX_LISTED_PER_CALL,
    Argument,
    OperatorAction,
    Reply,
    ScriptCall,
    T,
    decode_count,
    decode_status,
    encode_name,
    validate_batch_size,
    validate_limit,
)
from groupqueue.core.identifiers import new_id
from groupqueue.core.validators import validate_string
from groupqueue.exceptions import GroupQueueError, InvalidArgument

MAX_READ_PER_CALL = 150  # Blocks the server for about 5 ms.
MAX_SEARCHED_PER_CALL = 400  # So does this.
MAX_REDRIVEN_PER_CALL = 100
MAX_DROPPED_PER_CALL = 500


class UnseenDeadLetters(GroupQueueError):
    """Nothing was redriven, because the caller must read the newest dead letters first."""


class OvertakingEntries(GroupQueueError):
    """Nothing was redriven, because the entries in `args` would go ahead of their failed steps."""


def skip(prefix: str, group: str, message_id: str, *, operation: str = "") -> ScriptCall[str]:
    """Move a group's first message to the dead letters.

    The result is "ok" on success, "leased" if a worker holds the message, or "moved" if
    `message_id` is not the group's first message.
    """
    validate_string("message_id", message_id)
    arguments = (encode_name(group), encode_name(message_id), operation or new_id())
    return ScriptCall(
        "skip", prefix, arguments, decode_status, repeatable=True, action=OperatorAction()
    )


def letters(
    prefix: str,
    first: str,
    last: str,
    limit: int,
    *,
    newest_first: bool,
    decode: Callable[[Reply], T],
    with_tracebacks: bool = True,
) -> ScriptCall[T]:
    """Read the dead letters between two entry ids. Large ones make the page shorter."""
    validate_limit(limit)
    order = "newest" if newest_first else "oldest"
    arguments = (first, last, limit, order, int(with_tracebacks))
    return ScriptCall("letters", prefix, arguments, decode, repeatable=True)


def find_steps(
    prefix: str, first: str, groups: Sequence[str], *, newest_first: bool
) -> ScriptCall[list[Reply]]:
    """Search a page of dead letters for those of some groups or, without any, for followers."""
    if groups:
        validate_batch_size(groups, MAX_LISTED_PER_CALL, "groups")
    order = "newest" if newest_first else "oldest"
    arguments: list[Argument] = [first, order, MAX_SEARCHED_PER_CALL, len(groups)]
    arguments += map(encode_name, groups)
    return ScriptCall("find_steps", prefix, arguments, list, repeatable=True)


def redrive(
    prefix: str, entries: Sequence[str], *, to_tail: bool = False, last_seen: str = ""
) -> ScriptCall[int]:
    """Redrive up to 100 dead letters, given oldest first. The result is the number redriven.

    A call may leave some groups for the next call, so repeat it until all are done or it returns 0.
    Given the entry `last_seen`, it may raise UnseenDeadLetters or OvertakingEntries.
    """

    def decode(reply: Reply) -> int:
        if reply[0] == b"unseen":
            raise UnseenDeadLetters
        if reply[0] == b"overtaking":
            raise OvertakingEntries(*(entry.decode() for entry in reply[1]))
        if reply[0] == b"deep":
            raise InvalidArgument(
                f"the dead letters of group {reply[1].decode(errors='replace')!r} belong behind"
                " over 1,000 messages (or 4 MB) that were redriven earlier; redrive them when those"
                " have run"
            )
        return decode_count(reply)

    validate_batch_size(entries, MAX_REDRIVEN_PER_CALL, "dead letters")
    arguments: list[Argument] = ["tail" if to_tail else "front", last_seen, len(entries), *entries]
    return ScriptCall(
        "redrive", prefix, arguments, decode, repeatable=True, action=OperatorAction()
    )


def were_redriven(prefix: str, message_ids: Sequence[str]) -> ScriptCall[list[int]]:
    """Check up to 500 messages for a redrive after which they weren't dead-lettered again."""
    validate_batch_size(message_ids, MAX_LISTED_PER_CALL, "messages")
    arguments: list[Argument] = [len(message_ids), *map(encode_name, message_ids)]
    return ScriptCall("were_redriven", prefix, arguments, list, repeatable=True)


def drop(prefix: str, entries: Sequence[str]) -> ScriptCall[int]:
    """Delete up to 500 dead letters. The result is the number deleted."""
    validate_batch_size(entries, MAX_DROPPED_PER_CALL, "dead letters")
    arguments: list[Argument] = [len(entries), *entries]
    return ScriptCall(
        "drop", prefix, arguments, decode_count, repeatable=True, action=OperatorAction()
    )


def trim(prefix: str, *, max_age_ms: int | None, max_count: int | None) -> ScriptCall[int]:
    """Delete up to 500 dead letters that exceed the retention limits.

    The result is the number deleted.
    """
    arguments = tuple("" if limit is None else limit for limit in (max_age_ms, max_count))
    return ScriptCall("trim", prefix, arguments, decode_count, repeatable=True)
