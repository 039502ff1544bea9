"""Read the groups that may be late."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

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

    @property
    def is_held(self) -> bool:
        """Whether the group is halted or paused, or waits for a paused topic."""
        return bool(self.view.held_since or self.view.paused_topic)

    @property
    def head_wait_seconds(self) -> float:
        """How long the first message has waited, not counting its current call."""
        view = self.view
        if view.token and view.head_published_at:  # A token is the time of the claim in µs.
            return view.token / 1_000_000 - view.head_published_at.timestamp()
        return self.head_age_seconds


def read_late_groups(
    shards: Shards, codec: Codec, age_seconds: float, skipped: SkippedShards
) -> Flow[list[LateGroup]]:
    """Read the groups of lua/inspection/late.lua with one call per shard, oldest first."""
    replies = yield from read_shards(
        shards, lambda prefix: calls.inspection.late(prefix, round(age_seconds * 1000)), skipped
    )
    groups = [_decode_row(row, now_ms, codec) for now_ms, rows in replies.values() for row in rows]
    return sorted(groups, key=lambda group: -group.head_age_seconds)


def _decode_row(row: list[Any], now_ms: int, codec: Codec) -> LateGroup:
    fields, tail, recorded_depth, head = row
    view = decode_group(fields, now_ms)
    head_age_seconds = 0.0
    if view.head_published_at:
        head_age_seconds = now_ms / 1000 - view.head_published_at.timestamp()
    tail_published_ms = split_element(tail)[1]
    return LateGroup(
        view=view,
        name=view.name or decode_message(head, codec).name,
        head_age_seconds=head_age_seconds,
        tail_age_seconds=(now_ms - tail_published_ms) / 1000,
        is_timed_out=view.last_error.startswith("HandlerTimeout: "),
        recorded_depth=recorded_depth,
    )
