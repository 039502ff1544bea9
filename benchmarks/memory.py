"""Measure process and server memory, and find leaked keys."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import redis

LAZY_FREE_TIMEOUT_SECONDS = 30.0
# These keys remain after a queue has drained.
PERMANENT_KEYS = {"backlog", "fence", "stats", "wake", "meta"}


def resident_bytes(pid: int) -> int:
    """Return a process's resident set size. Linux only."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def used_bytes(client: redis.Redis) -> int:
    """Return the server's memory use after lazy freeing has finished."""
    deadline = time.monotonic() + LAZY_FREE_TIMEOUT_SECONDS
    while True:
        memory: dict[str, Any] = client.info("memory")
        if not memory["lazyfree_pending_objects"]:
            return int(memory["used_memory"])
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for the server to free memory: {memory}")
        time.sleep(0.02)


def find_leaked_keys(client: redis.Redis, prefix: str) -> set[str]:
    """Return a drained shard's keys, excluding permanent keys and keys with an expiry."""
    keys: list[bytes] = list(client.scan_iter(f"{prefix}:*", count=1000))
    names = {key: key.decode(errors="replace").removeprefix(f"{prefix}:") for key in keys}
    return {
        name for key, name in names.items() if name not in PERMANENT_KEYS and client.ttl(key) < 0
    }
