"""The script call that reads and records evidence about crashes."""

from __future__ import annotations

import re
from typing import Literal, NamedTuple

from groupqueue.core.calls.common import (
    Reply,
    ScriptCall,
    encode_name,
)
from groupqueue.core.text_formatting import truncate_for_storage
from groupqueue.exceptions import InvalidArgument

_STAGE = re.compile(r"[A-Za-z0-9_-]{0,32}")


class Blame(NamedTuple):
    """The evidence against a group's first message, as it was before a `blame()` call.

    Attributes:
        has_lease: Whether the token and the message id match the group's lease.
        stage: The stage that is stored for this message, or "".
        error: The group's last error, or "".
        details: The topic and traceback of that error, in the format of `Settlement.details`.
        ending: What it means if the lease that stored the stage has ended without a settlement.
        interruptions: How often the message has been interrupted.
    """

    has_lease: bool
    stage: str
    error: str
    details: str
    ending: str = "unknown"
    interruptions: int = 0


def blame(
    prefix: str,
    key: bytes,
    token: int,
    message_id: str,
    stage: str = "",
    *,
    error: str = "",
    details: str = "",
    ending: Literal["", "unknown", "proven", "stopping"] = "",
    interruptions: int | None = None,
) -> ScriptCall[Blame]:
    """Read and record evidence that a group's first message caused a crash.

    `key` is `Lease.key`. Each of `stage`, `ending` and `interruptions` replaces the stored value if
    it is given. They are kept for a week, or until the message is settled with `Lease.is_alone` set
    or its lease is released. A non-empty `error` is stored with `details` as it is for a retry.

    Nothing is stored unless the message is first in its group. The lease must also be valid, unless
    `error` is given.
    """
    if not _STAGE.fullmatch(stage):
        raise InvalidArgument(
            f"stage must consist of up to 32 letters, digits, '_' and '-', got {stage!r}"
        )

    def decode(reply: Reply) -> Blame:
        has_lease, *texts, interruptions = reply
        stage, error, details, ending = (text.decode(errors="replace") for text in texts)
        return Blame(bool(has_lease), stage, error, details, ending, interruptions)

    arguments = (
        key,
        token,
        encode_name(message_id),
        stage,
        truncate_for_storage(error),
        details.encode(errors="replace"),
        ending,
        "" if interruptions is None else interruptions,
    )
    return ScriptCall("blame", prefix, arguments, decode, repeatable=True)
