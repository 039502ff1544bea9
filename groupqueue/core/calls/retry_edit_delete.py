"""Script calls that retry, edit or delete specific messages."""

from __future__ import annotations

import re

from groupqueue.core.calls.base import (
    ScriptCall,
    decode_count,
    decode_status,
    decode_success,
    encode_name,
)
from groupqueue.core.identifiers import new_id
from groupqueue.exceptions import InvalidArgument

_PURGE_CUTOFF = re.compile(r"\d{1,20}(:\d{1,20}){4}", re.ASCII)


def retry(prefix: str, group: str, *, operation: str = "") -> ScriptCall[bool]:
    """Retry a group's first message now, ahead of the other groups in its tier.

    The result is False if the group has nothing to retry.
    """
    arguments = (encode_name(group), operation or new_id())
    return ScriptCall("retry", prefix, arguments, decode_success, repeatable=True)


def edit(
    prefix: str, group: str, message_id: str, old: bytes, new: bytes, *, operation: str = ""
) -> ScriptCall[str]:
    """Replace a halted message's body.

    The result is "ok", "not halted", "changed" or "expired".
    """
    arguments = (encode_name(group), encode_name(message_id), old, new, operation or new_id())
    return ScriptCall("edit", prefix, arguments, decode_status, repeatable=True)


def purge_upto(prefix: str, group: str, cutoff: str, *, operation: str = "") -> ScriptCall[int]:
    """Delete a group's messages up to `cutoff`. The result is the number deleted."""
    if not isinstance(cutoff, str) or not _PURGE_CUTOFF.fullmatch(cutoff):
        raise InvalidArgument(f"the cutoff must be one returned by explain(), got {cutoff!r}")
    arguments = (encode_name(group), cutoff, operation or new_id())
    return ScriptCall("purge_upto", prefix, arguments, decode_count, repeatable=True)


def withdraw(
    prefix: str, group: str, message_id: str, database: str, *, operation: str = ""
) -> ScriptCall[bool]:
    """Prevent an outbox message from being published. The result is False if it is too late."""
    arguments = (encode_name(group), message_id, database, operation or new_id())
    return ScriptCall("withdraw", prefix, arguments, decode_success, repeatable=True)
