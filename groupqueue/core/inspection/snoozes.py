"""Summarise the groups whose handlers keep raising `Snooze`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from groupqueue.core.messages import split_subgroup


@dataclass(frozen=True, slots=True, kw_only=True)
class SnoozeSummary:
    """A summary of the groups whose first message was snoozed and has not finished or failed since.

    Attributes:
        groups: Number of snoozed groups. In a concurrent group, each message counts separately.
        longest_group: The group that has been snoozed for the longest time.
        longest_seconds: Time since that group was first snoozed.
        is_complete: False if there were too many groups to count.
    """

    groups: int
    longest_group: str
    longest_seconds: float
    is_complete: bool


def decode_snoozes(reply: Sequence[Any]) -> SnoozeSummary | None:
    """Decode the result of `summarize_snoozes`."""
    if not reply:
        return None
    groups, name, longest_ms, is_complete = reply
    return SnoozeSummary(
        groups=groups,
        longest_group=split_subgroup(name)[0].decode(errors="replace"),
        longest_seconds=longest_ms / 1000,
        is_complete=bool(is_complete),
    )


def merge_snoozes(by_shard: Iterable[SnoozeSummary | None]) -> SnoozeSummary | None:
    """Combine the summaries of several shards."""
    if not (summaries := [summary for summary in by_shard if summary]):
        return None
    return replace(
        max(summaries, key=lambda summary: summary.longest_seconds),
        groups=sum(summary.groups for summary in summaries),
        is_complete=all(summary.is_complete for summary in summaries),
    )
