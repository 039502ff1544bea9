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

    @property
    def ratio(self) -> float:
        """The share of the limit that is used."""
        return self.used_bytes / self.limit_bytes if self.limit_bytes else 0.0

    @property
    def is_nearly_full(self) -> bool:
        """Whether results should be evicted."""
        return self.ratio > NEARLY_FULL_RATIO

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
    return Memory(*reply) if reply else None


def parse_memory(info: Mapping[str, Any]) -> Memory | None:
    """Like `decode_memory`, for the fields of INFO."""
    if "used_memory" not in info or "maxmemory" not in info:
        return None
    exempt_bytes = int(info.get("mem_not_counted_for_evict", 0))
    return Memory(int(info["used_memory"]) - exempt_bytes, int(info["maxmemory"]))
