"""The Redis key prefixes of the shards of a queue."""

from __future__ import annotations

import re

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


def get_queue_name(prefix: str) -> str:
    """Return the name of the queue that a shard's prefix belongs to."""
    return prefix.partition("{")[2].partition(":")[0]
