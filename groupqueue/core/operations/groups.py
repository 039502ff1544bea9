"""Operations on groups that take several calls, such as purging or changing the tier."""

from __future__ import annotations

from functools import partial

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.snapshot import GroupView

MAX_IN_PROGRESS_PER_CALL = 1000
"""The number of subgroups that one `purge` call deletes from a concurrent group."""


def count_purgeable(group: GroupView) -> int:
    """Return how many messages a purge would delete, ignoring any that are published later."""
    return group.depth + min(group.started, MAX_IN_PROGRESS_PER_CALL)


def count_waiting(group: GroupView) -> int:
    """Return how many of those messages aren't running. A batch counts as one running message."""
    return max(0, count_purgeable(group) - group.in_flight - bool(group.token))


def resume_topic(prefix: str, topic: str) -> Flow[bool]:
    """End a shard's pause of a topic, and make the groups that were waiting for it due."""
    was_paused: bool = yield calls.operations.resume_topic(prefix, topic)
    cursor = ""
    while cursor != "0":
        cursor = (yield calls.worker.adopt(prefix, (), cursor or "0")).cursor
    return was_paused


def purge_group(
    prefix: str, group: str, cutoff: str | None = None, *, kept_ids: set[str] | None = None
) -> Flow[int]:
    """Delete a group's messages, optionally up to a cutoff, and return the number deleted.

    If `kept_ids` is given, leased messages are kept, and their ids are added to it.
    """
    if cutoff is not None:
        call = calls.operations.purge_to_cutoff(prefix, group, cutoff, kept_ids=kept_ids)
        return int((yield call))
    deleted = 0
    while True:
        purged: calls.operations.PurgeResult
        purged = yield calls.operations.purge(prefix, [group], kept_ids=kept_ids)
        deleted += purged.messages
        if purged.messages < MAX_IN_PROGRESS_PER_CALL:
            return deleted


def set_group_tier(prefix: str, group: str, tier: int) -> Flow[bool]:
    """Move a group and its subgroups to a tier. Return False if the group is empty."""
    exists, cursor = False, ""
    while cursor != "0":
        change: calls.operations.TierChange = yield calls.operations.set_tier(
            prefix, group, tier, cursor or "0"
        )
        exists, cursor = exists or change.is_known, change.cursor
    return exists


def set_group_rate(prefix: str, group: str, argument: str) -> Flow[str]:
    """Set the rate limit of a group, or of the queue if `group` is empty. Return the old limit.

    If the old limit was delaying any subgroups of a concurrent group, they become due
    immediately. Those messages are updated one page at a time, which may take several calls.
    """
    build_call = partial(calls.operations.rate, prefix, group, argument, operation=new_id())
    previous, cursor = yield build_call()
    while cursor != "0":
        _, cursor = yield build_call(cursor)
    return str(previous)
