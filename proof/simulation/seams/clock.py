"""Make the time and new ids follow the world's clock."""

from __future__ import annotations

import datetime
import time
import uuid

from django.utils import timezone

from groupqueue.core import identifiers
from proof.simulation.scheduler import get_actor
from proof.simulation.seams.replacing import replace_everywhere
from proof.simulation.servers import EPOCH
from proof.simulation.world import World

UPTIME_SECONDS = 1000
"""The monotonic time at the start of a run. The product uses 0 for "long ago"."""
_UUID7_BITS = 7 << 76 | 2 << 62


class _Time:
    """Stands in for the `time` module."""

    @staticmethod
    def time() -> float:
        return EPOCH + World.current.scheduler.now

    @staticmethod
    def time_ns() -> int:
        return EPOCH * 10**9 + round(World.current.scheduler.now * 1e6) * 1000

    @staticmethod
    def monotonic() -> float:
        return UPTIME_SECONDS + World.current.scheduler.now

    perf_counter = monotonic

    @staticmethod
    def sleep(seconds: float) -> None:
        World.current.scheduler.sleep(seconds)


def install() -> None:
    """Replace the clock in the product and in Django's `timezone.now()`."""
    replace_everywhere(time, _Time)
    replace_everywhere(identifiers.uuid7, _generate_uuid7)  # type: ignore[attr-defined]
    timezone.now = lambda: to_datetime(World.current.scheduler.now)


def to_datetime(at: float) -> datetime.datetime:
    """Convert a virtual time."""
    return datetime.datetime.fromtimestamp(EPOCH + at, datetime.UTC)


def _generate_uuid7() -> uuid.UUID:
    """Like the real function, return ids that ascend within a process."""
    actor = get_actor()
    timestamp_ms = _Time.time_ns() // 10**6
    fresh = timestamp_ms << 80 | _UUID7_BITS | actor.rng.getrandbits(60)
    following = actor.process.last_id + 1 + actor.rng.getrandbits(24)
    actor.process.last_id = max(fresh, following)
    return uuid.UUID(int=actor.process.last_id)
