"""Simulate the passage of time in tests by shifting the timestamps stored in a shard."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any

from groupqueue.core.messages import TIERS


class ShardTimers:
    """A shard's pending delays: scheduled messages, parked groups and rate limits."""

    def __init__(self, client: Any, prefix: str, *, exclude: Collection[bytes]) -> None:
        self._client = client
        self._prefix = prefix
        seconds, microseconds = client.time()
        now_ms = seconds * 1000 + microseconds / 1000
        self._scheduled = client.zrangebyscore(
            f"{prefix}:scheduled", f"({now_ms}", "+inf", withscores=True
        )
        self._parked = [
            (ready, name, due_ms)
            for ready in (f"{prefix}:ready:{tier}" for tier in TIERS)
            for name, due_ms in client.zrangebyscore(ready, now_ms, "(+inf", withscores=True)
            # A leased group's score is its lease expiry, which must not move.
            if name not in exclude and not client.exists(f"{prefix}:lock:".encode() + name)
        ]
        due_times = [due_ms for *_, due_ms in (*self._scheduled, *self._parked)]
        if (queue_free_ms := self._read_rate_state(f"{prefix}:tat:")[1] / 1000) > now_ms:
            due_times.append(queue_free_ms)
        self.remaining_ms: list[float] = [due_ms - now_ms for due_ms in due_times]

    def advance(self, by_ms: float) -> None:
        """Shift due times, rate limits and failure timestamps into the past."""
        client, prefix = self._client, self._prefix
        for name, due_ms in self._scheduled:  # These scores must be whole milliseconds.
            client.zadd(f"{prefix}:scheduled", {name: math.floor(due_ms - by_ms)})
        for ready, name, due_ms in self._parked:
            client.zadd(ready, {name: due_ms - by_ms})
        for key in client.scan_iter(f"{prefix}:tat:*"):
            earlier = " ".join(
                str(us - math.ceil(by_ms * 1000)) for us in self._read_rate_state(key)
            )
            client.set(key, earlier, keepttl=True)
        for key in (f"{prefix}:failures", f"{prefix}:outages"):
            for group, value in client.hgetall(key).items():
                count, since_ms = value.split()
                client.hset(key, group, f"{int(count)} {int(since_ms) - math.ceil(by_ms)}")

    def _read_rate_state(self, key: str | bytes) -> list[int]:
        """Return a rate limiter's two timestamps in microseconds, or zeros if it is unused."""
        return [int(part) for part in (self._client.get(key) or b"0 0").split()]
