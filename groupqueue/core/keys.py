"""Redis key names for the shards of a queue."""

from __future__ import annotations

import re
from dataclasses import dataclass

from groupqueue.exceptions import ConfigurationError

DEFAULT_PREFIX = "gq"
# Excludes braces, which delimit hash tags, and the glob characters of SCAN and ACL patterns. Also
# excludes colons, so that the keys of one prefix never match `<another prefix>:*`.
NAME_PATTERN = re.compile(r"[A-Za-z0-9_.\-]{1,64}")
NAME_RULE = "1 to 64 letters, digits, '_', '.' and '-'"


def shard_prefix(queue: str, shard: int = 0, *, prefix: str = DEFAULT_PREFIX) -> str:
    """Return the prefix of a shard's keys. The part in braces is a Redis Cluster hash tag."""
    if not NAME_PATTERN.fullmatch(queue):
        raise ConfigurationError(f"queue name must consist of {NAME_RULE}, got {queue!r}")
    return f"{prefix}:{{{queue}:{shard}}}"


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
