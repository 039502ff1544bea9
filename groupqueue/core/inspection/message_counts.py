"""Count a queue's messages by what they are doing, whereas a snapshot counts groups."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.halted_group_finder import find_held
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import GroupView, Snapshot
from groupqueue.core.inspection.snapshot_merging import sum_tiers
from groupqueue.core.shard_router import Shards

GROUPS_PER_LIST = 100
"""The limit of the snapshot that `count_messages` takes as its argument."""
MAX_HELD = 5000
"""With more halted and paused groups than this, their messages are estimated."""


class MessageCounts(NamedTuple):
    """The messages in a queue's groups. Each is counted once."""

    running: int
    """One for each lease."""
    waiting: int
    retrying: int
    """Those that have failed, and wait for another attempt."""
    blocked: int
    """Those whose group is halted or paused, or waits for a paused topic or a missing handler."""
    is_exact: bool
    """False if too few of the groups were read, so that the counts are estimates."""


def count_messages(
    shards: Shards, skipped: SkippedShards, snapshot: Snapshot
) -> Flow[MessageCounts]:
    """Count the messages of a snapshot that lists `GROUPS_PER_LIST` groups in each state."""
    replies = yield from read_shards(
        shards, lambda prefix: calls.inspection.errors(prefix, "0", 1), skipped
    )
    failed = sum(total for total, *_page in replies.values())
    totals = sum_tiers(snapshot.tiers)

    all_held = snapshot.held
    has_all_held = len(all_held) < GROUPS_PER_LIST
    if not has_all_held and totals["held"] <= MAX_HELD:
        found = yield from read_shards(shards, partial(find_held, matches=bool), skipped)
        unique = {(view.group, view.head_id): view for views in found.values() for view in views}
        all_held = tuple(unique.values())
        has_all_held = True

    held = [view for view in all_held if view.state != "leased"]
    unclaimable = [view for view in snapshot.parked if _is_unclaimable(view)]
    blocked = sum(view.depth for view in (*held, *unclaimable))
    # A group that is paused while it runs still finishes its first message.
    blocked += sum(max(0, view.depth - 1) for view in all_held if view.state == "leased")
    not_retrying = sum(1 for view in (*held, *unclaimable, *snapshot.leased) if view.last_error)

    if not has_all_held:
        average_depth = sum(view.depth for view in all_held) / len(all_held)
        unlisted = max(0, totals["held"] - len(held))
        other_groups = totals["groups"] - totals["held"]  # Each has at least one message.
        blocked = min(blocked + round(unlisted * average_depth), totals["messages"] - other_groups)
        not_retrying += max(0, snapshot.halted - sum(view.state == "halted" for view in held))
    unlisted_unclaimable = 0
    if len(snapshot.parked) >= GROUPS_PER_LIST:
        groups = sum(pause.groups for pause in snapshot.paused_topics)
        groups += sum(topic.groups for topic in snapshot.unhandled)
        unlisted_unclaimable = max(0, groups - len(unclaimable))
        blocked += unlisted_unclaimable

    running = totals["leased"]
    retrying = max(0, failed - not_retrying)
    return MessageCounts(
        running=running,
        waiting=max(0, totals["messages"] - running - retrying - blocked),
        retrying=retrying,
        blocked=blocked,
        is_exact=has_all_held
        and not unlisted_unclaimable
        and (len(snapshot.leased) == running or not retrying)
        and snapshot.leases_counted_fully,
    )


def _is_unclaimable(view: GroupView) -> bool:
    return view.state == "unhandled" or bool(view.paused_topic)
