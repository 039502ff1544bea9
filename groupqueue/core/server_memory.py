"""A server's memory use, and the levels at which EVICT_RESULTS acts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

WARNING_RATIO = 0.8
# Below WARNING_RATIO, so that a server whose eviction keeps up causes no warning.
NEARLY_FULL_RATIO = 0.75
TARGET_RATIO = 0.65
CRITICAL_RATIO = 0.9
# A request counts towards maxmemory while it is read, and a batch of messages has up to 4 MB.
MIN_FREE_BYTES = 5 * 2**20


class Memory(NamedTuple):
    """How much memory a server uses."""

    used_bytes: int
    """What counts towards the limit, which excludes the buffers for replicas and the AOF."""
    limit_bytes: int
    """The server's maxmemory, or 0 for no limit."""
    has_eviction_policy: bool = False
    """Whether the server makes room by evicting keys. An unknown policy counts as noeviction."""

    @property
    def ratio(self) -> float:
        """The share of the limit that is used."""
        return self.used_bytes / self.limit_bytes if self.limit_bytes else 0.0

    @property
    def is_nearly_full(self) -> bool:
        """Whether results should be evicted.

        A cache keeps a server with an eviction policy full, and would take any room that is freed.
        """
        return self.ratio > NEARLY_FULL_RATIO and not self.has_eviction_policy

    @property
    def needs_warning(self) -> bool:
        """Whether a person should make room."""
        return self.ratio > WARNING_RATIO

    @property
    def is_critical(self) -> bool:
        """Whether the server may soon reject messages."""
        return self.is_nearly_full and self.used_bytes > self.critical_bytes

    @property
    def critical_bytes(self) -> float:
        """The use above which memory is critical."""
        level_bytes = min(self.limit_bytes * CRITICAL_RATIO, self.limit_bytes - MIN_FREE_BYTES)
        return max(level_bytes, self.limit_bytes * NEARLY_FULL_RATIO)


def decode_memory(reply: Sequence[int]) -> Memory | None:
    """Decode the value of `read_memory`. Return None if the server doesn't report its memory."""
    if not reply:
        return None
    used_bytes, limit_bytes, has_eviction_policy = reply
    return Memory(used_bytes, limit_bytes, bool(has_eviction_policy))


def parse_memory(info: Mapping[str, Any]) -> Memory | None:
    """Like `decode_memory`, for the fields of INFO."""
    if "used_memory" not in info or "maxmemory" not in info:
        return None
    exempt_bytes = int(info.get("mem_not_counted_for_evict", 0))
    return Memory(
        used_bytes=int(info["used_memory"]) - exempt_bytes,
        limit_bytes=int(info["maxmemory"]),
        has_eviction_policy=info.get("maxmemory_policy", "noeviction") != "noeviction",
    )
