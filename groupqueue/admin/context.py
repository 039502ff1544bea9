"""Who looks at a page: at which queue, asking for what, and with which rights?"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from groupqueue.queues import PartialQueue


@dataclass(frozen=True, slots=True, kw_only=True)
class Rights:
    """What a user may do beside looking."""

    see_payloads: bool = False
    act: bool = False
    """On one group at a time."""
    act_in_bulk: bool = False
    """On many groups, on a whole queue, and throw messages away."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Visit:
    """One look at one queue."""

    queue: str
    asked: Mapping[str, str]
    """What the address asks for beside the queue."""
    rights: Rights
    address: Callable[..., str]
    """`address(page, **asked)` leads to a page of the same queue."""

    at: Callable[[str], Visit]
    """The same visit at another queue."""
    source: PartialQueue
    """The queue itself. It has short timeouts and skips unavailable shards."""

    def number(self, name: str, default: int, *, most: int) -> int:
        """Return a number that the address asks for; the default for anything else."""
        digits = self.asked.get(name, "").strip()
        return min(int(digits), most) if digits.isdecimal() and len(digits) < 10 else default
