"""Read the groups that may be late, and estimate whether they are catching up."""

from __future__ import annotations

from dataclasses import dataclass

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import GroupView, decode_group
from groupqueue.core.inspection.stored_messages import decode_message
from groupqueue.core.messages import split_element
from groupqueue.core.shard_router import Shards


@dataclass(frozen=True, slots=True, kw_only=True)
class LateGroup:
    """A group whose first message is old, or that is the next to be claimed in its tier."""

    view: GroupView
    name: str
    """The topic or task of the first message, if known."""
    head_age_seconds: float
    tail_age_seconds: float
    is_timed_out: bool
    """Read here, because the admin may redact the error's text."""
    recorded_depth: int
    """The depth when publishing last took it past a multiple of 200, or 0."""

    def is_falling_behind(self, limit_seconds: float, message_seconds: float) -> bool:
        """Return whether the group is late and getting later, given its time per message."""
        view, late_seconds = self.view, self.head_age_seconds
        if view.token and view.head_published_at:  # A token is the time of the claim in µs.
            late_seconds = view.token / 1_000_000 - view.head_published_at.timestamp()
        # The last message will be later than the first if they drain slower than they arrived.
        arrival_seconds = self.head_age_seconds - self.tail_age_seconds
        drain_seconds = (view.depth - 1) * message_seconds
        # The time per message may be unknown or too low, but a large group's growth is recorded.
        is_growing = view.depth > self.recorded_depth > 0 and self.tail_age_seconds < limit_seconds
        is_slow = drain_seconds > max(arrival_seconds, limit_seconds)
        return late_seconds > limit_seconds and (is_slow or is_growing)


def read_late_groups(
    shards: Shards, codec: Codec, age_seconds: float, skipped: SkippedShards
) -> Flow[list[LateGroup]]:
    """Read the groups of lua/inspection/late.lua with one call per shard, oldest first."""
    replies = yield from read_shards(
        shards, lambda prefix: calls.inspection.late(prefix, round(age_seconds * 1000)), skipped
    )
    groups = [
        LateGroup(
            view=(view := decode_group(row, now_ms)),
            name=view.name or decode_message(head, codec).name,
            head_age_seconds=now_ms / 1000 - at.timestamp()
            if (at := view.head_published_at)
            else 0,
            tail_age_seconds=(now_ms - split_element(tail)[1]) / 1000,
            is_timed_out=view.last_error.startswith("HandlerTimeout: "),
            recorded_depth=depth,
        )
        for now_ms, rows in replies.values()
        for row, tail, depth, head in rows
    ]
    return sorted(groups, key=lambda group: -group.head_age_seconds)
