"""Collect, count and format invariant violations."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from groupqueue.core.messages import split_subgroup
from proof.exemptions import Exemption

MAX_PER_INVARIANT = 50
"""The maximum number of violations to list for each invariant.

One bug usually causes many violations, and the first ones are the most useful.
"""


class Findings:
    """The violations found in one shard, or across shards."""

    def __init__(self, scope: str) -> None:
        self._scope = scope
        self._by_invariant: dict[str, list[str]] = {}
        self.counts: Counter[str] = Counter()
        """Counters for the verdict, such as `lost`, `out_of_order` and `double_leases`."""
        self.exempted: Counter[Exemption] = Counter()

    def report(self, invariant: str, text: str, *numbers: int, count: str = "") -> None:
        """Record a violation with the numbers of the operations involved."""
        if count:
            self.counts[count] += 1
        suffix = f" (operation {' and '.join(map(str, numbers))})" if numbers else ""
        self._by_invariant.setdefault(invariant, []).append(
            f"{invariant} {self._scope}: {text}{suffix}"
        )

    def excuse(self, exemption: Exemption) -> None:
        """Count a violation that an exemption allows."""
        self.exempted[exemption] += 1

    def lines(self) -> Iterable[str]:
        """Yield one line per violation, up to the limit for each invariant."""
        for invariant, texts in self._by_invariant.items():
            yield from texts[:MAX_PER_INVARIANT]
            if len(texts) > MAX_PER_INVARIANT:
                yield f"{invariant} {self._scope}: {len(texts) - MAX_PER_INVARIANT} more"


def format_group(group: bytes) -> str:
    """Format a group's key for a violation message."""
    parent, message_id = split_subgroup(group)
    name = repr(parent.decode(errors="backslashreplace"))
    return (
        f"group {name}, message {message_id.decode(errors='replace')}"
        if message_id
        else f"group {name}"
    )
