"""Group operations that take several calls: retry, purge, and changing the tier or rate limit."""

from __future__ import annotations

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.details import Explanation, decode_explanation

# Stored in Redis and compared to recognize an interrupted retry, so it must not change.
PAUSE_REASON = "it is to be tried now"
STARTED_PER_CALL = 1000
"""The number of a concurrent group's started messages that one `purge` call deletes."""


def retry_group(prefix: str, group: str) -> Flow[bool]:
    """Make a group due immediately. Return False unless it was parked or halted.

    A halted group's attempt count is reset.
    """
    explanation: Explanation = yield calls.explain(prefix, group, decode_explanation)
    if explanation.state == "halted":
        return bool((yield calls.resume(prefix, group, halted_at=explanation.group.held_since)))
    if explanation.group.held_reason == PAUSE_REASON:  # Interrupted, for example by resharding.
        return bool((yield calls.resume(prefix, group)))
    if explanation.state not in ("parked", "unhandled"):
        return False
    # Resuming a paused group makes it due immediately.
    return bool(
        (yield calls.pause(prefix, group, PAUSE_REASON)) and (yield calls.resume(prefix, group))
    )


def purge_group(prefix: str, group: str) -> Flow[int]:
    """Delete a group's messages and return the number deleted."""
    deleted = 0
    while True:
        purged: calls.PurgeResult = yield calls.purge(prefix, [group])
        deleted += purged.messages
        if purged.messages < STARTED_PER_CALL:
            return deleted


def set_group_tier(prefix: str, group: str, tier: int) -> Flow[bool]:
    """Move a group and its started messages to a tier. Return False if the group is empty."""
    exists, cursor = False, ""
    while cursor != "0":
        change: calls.TierChange = yield calls.set_tier(prefix, group, tier, cursor or "0")
        exists, cursor = exists or change.is_known, change.cursor
    return exists


def set_group_rate(prefix: str, group: str, argument: str) -> Flow[str]:
    """Set the rate limit of a group, or of the queue if `group` is empty; return the old limit.

    The old limit may have delayed a concurrent group's started messages. Each call makes one page
    of them due.
    """
    operation = new_id()
    change: calls.RateChange = yield calls.rate(prefix, group, argument, operation=operation)
    previous = change.former
    while change.cursor != "0":
        change = yield calls.rate(prefix, group, argument, change.cursor, operation=operation)
    return previous
