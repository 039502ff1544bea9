"""Check that no more of a key's calls hold a lease at once than its task's options allow."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import TYPE_CHECKING

from proof.commits.evidence import MARGIN_SECONDS, Call

if TYPE_CHECKING:
    from proof.commits.oracle import History

FAMILY = "concurrency"
"""In this family, a publication's `group` is the task's `concurrency_key`."""
LIMITS = {f"{FAMILY}-{number}": number + 1 for number in range(3)}
EQUAL = "equal"
"""The family of the equal calls of tasks with `coalesce`, which must run one at a time."""
MIN_LEASE_SECONDS = 1.9
"""Just under VISIBILITY_TIMEOUT. After that, a call may have lost its slot to a failed renewal."""


def find_excess_calls(history: History) -> Iterator[str]:
    """Describe each claim that exceeded its key's limit."""
    calls_by_key: dict[str, list[Call]] = defaultdict(list)
    for message in history.publications.values():
        if message.group in LIMITS or message.group.startswith(EQUAL):
            calls_by_key[message.group] += history.evidence.get_calls(message.message_id)
    for key, calls in calls_by_key.items():
        slot_ends: list[float] = []
        for call in sorted(calls, key=lambda call: call.token):
            if _may_have_lost_slot(history, call):
                continue
            claimed_at = call.token / 1_000_000
            slot_ends = [end for end in slot_ends if end > claimed_at]
            last_seen_at = call.end or call.start
            slot_ends.append(min(last_seen_at, claimed_at + MIN_LEASE_SECONDS))
            if len(slot_ends) > LIMITS.get(key, 1):
                yield f"{key} had {len(slot_ends)} calls at {claimed_at:.3f}"


def _may_have_lost_slot(history: History, call: Call) -> bool:
    if history.evidence.may_be_released(call):
        return True
    # Redis doesn't count the calls whose claims it has lost.
    claimed_at = call.token / 1_000_000
    periods = [*history.losses, *history.rolled_back]
    return any(start - MARGIN_SECONDS <= claimed_at <= end for start, end in periods)
