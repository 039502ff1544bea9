"""The Redis keys that tests read and damage directly. See `groupqueue/lua/README.md`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ShardKeys:
    """The key names of one shard. Per-group keys end with the unescaped group name."""

    prefix: str

    def fifo(self, group: str) -> str:
        """Return the key of the list of a group's messages. The head is at index 0."""
        return f"{self.prefix}:q:{group}"

    def lock(self, group: str) -> str:
        """Return the key of a group's lease. Its value is the fencing token."""
        return f"{self.prefix}:lock:{group}"

    def ready(self, tier: int) -> str:
        """Return the key of a tier's ready set.

        Each group's score is the time at which it can next be claimed, in epoch milliseconds.
        """
        return f"{self.prefix}:ready:{tier}"

    def worker(self, worker_id: str) -> str:
        """Return the key of the hash that holds the fields of a worker's last heartbeat."""
        return f"{self.prefix}:worker:{worker_id}"

    def named(self, name: str) -> str:
        """Return the name of a shard-wide key, such as `prio` or `dead`."""
        return f"{self.prefix}:{name}"
