"""Check that no more of a key's calls hold a lease at once than its task's options allow."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from proof.commits.evidence import Call
from proof.commits.exemptions import SLOT_LOST, may_have_lost_slot
from proof.commits.history import History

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
        holders = [call for call in calls if not may_have_lost_slot(history, call)]
        texts = list(_find_excess(key, holders))
        history.exempted[SLOT_LOST] += len(list(_find_excess(key, calls))) - len(texts)
        yield from texts


def _find_excess(key: str, calls: list[Call]) -> Iterator[str]:
    slot_ends: list[float] = []
    for call in sorted(calls, key=lambda call: call.token):
        claimed_at = call.token / 1_000_000
        slot_ends = [end for end in slot_ends if end > claimed_at]
        last_seen_at = call.end or call.start
        slot_ends.append(min(last_seen_at, claimed_at + MIN_LEASE_SECONDS))
        if len(slot_ends) > LIMITS.get(key, 1):
            yield f"{key} had {len(slot_ends)} calls at {claimed_at:.3f}"
