"""What is done to a whole group, call by call?"""

from __future__ import annotations

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.details import Explanation, decode_explanation

WHY_PAUSED = "it is to be tried now"
STARTED_PER_CALL = 1000
"""How many started messages of a wide group one call of `purge` throws away."""


def retry_group(prefix: str, group: str) -> Flow[bool]:
    """Let a group's head be tried now; False when it waits for nothing but a worker, or is paused.

    A halted one gets a new set of attempts.
    """
    found: Explanation = yield calls.explain(prefix, group, decode_explanation)
    if found.state == "halted":
        return bool((yield calls.resume(prefix, group, halted_at=found.group.held_since)))
    if found.group.held_reason == WHY_PAUSED:  # cut short, as by a move to another shard
        return bool((yield calls.resume(prefix, group)))
    if found.state not in ("parked", "unhandled"):
        return False
    # A group that goes on after a pause is due at once.
    return bool(
        (yield calls.pause(prefix, group, WHY_PAUSED)) and (yield calls.resume(prefix, group))
    )


def purge_group(prefix: str, group: str) -> Flow[int]:
    """Throw a group's messages away; the result counts them."""
    done = 0
    while True:
        purged: calls.PurgeResult = yield calls.purge(prefix, [group])
        done += purged.messages
        if purged.messages < STARTED_PER_CALL:
            return done


def set_group_tier(prefix: str, group: str, tier: int) -> Flow[bool]:
    """Move a group into a tier, its started messages included; False when it has no messages."""
    is_known, cursor = False, ""
    while cursor != "0":
        moved: calls.TierChange = yield calls.set_tier(prefix, group, tier, cursor or "0")
        is_known, cursor = is_known or moved.is_known, moved.cursor
    return is_known


def set_group_rate(prefix: str, group: str, argument: str) -> Flow[str]:
    """Set the rate of a group, or of the whole queue if the group is empty; see calls.rate.

    The result is the former rate. The old rate may have delayed started messages of a wide group:
    each call makes a page of them due.
    """
    operation = new_id()
    rated: calls.RateChange = yield calls.rate(prefix, group, argument, operation=operation)
    former = rated.former
    while rated.cursor != "0":
        rated = yield calls.rate(prefix, group, argument, rated.cursor, operation=operation)
    return former
