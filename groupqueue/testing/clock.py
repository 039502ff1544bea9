"""How does time pass for a shard in a test? The moments that it has stored are moved."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any

from groupqueue.core.keys import ShardKeys
from groupqueue.core.messages import TIERS


class Waits:
    """All that waits for a moment in a shard, but for some groups."""

    def __init__(self, client: Any, prefix: str, *, but: Collection[bytes]) -> None:
        self._client = client
        self._keys = keys = ShardKeys(prefix)
        seconds, microseconds = client.time()
        now_ms = seconds * 1000 + microseconds / 1000
        self._scheduled = client.zrangebyscore(
            keys.named("scheduled"), f"({now_ms}", "+inf", withscores=True
        )
        self._parked = [
            (ready, name, due_ms)
            for ready in map(keys.ready, TIERS)
            for name, due_ms in client.zrangebyscore(ready, now_ms, "(+inf", withscores=True)
            # A leased group's moment is the end of its lease, which must stay.
            if name not in but and not client.exists(keys.lock("").encode() + name)
        ]
        moments = [due_ms for *_, due_ms in (*self._scheduled, *self._parked)]
        if (queue_free_ms := self._rate(keys.named("tat:"))[1] / 1000) > now_ms:
            moments.append(queue_free_ms)
        self.left_ms: list[float] = [due_ms - now_ms for due_ms in moments]

    def shorten(self, by_ms: float) -> None:
        """Move their moments into the past, and those of rates, first failures and outages."""
        client, keys = self._client, self._keys
        for name, due_ms in self._scheduled:  # Their moments are whole ms.
            client.zadd(keys.named("scheduled"), {name: math.floor(due_ms - by_ms)})
        for ready, name, due_ms in self._parked:
            client.zadd(ready, {name: due_ms - by_ms})
        for key in client.scan_iter(f"{keys.named('tat:')}*"):
            earlier = " ".join(str(us - math.ceil(by_ms * 1000)) for us in self._rate(key))
            client.set(key, earlier, keepttl=True)
        for key in (keys.named("failures"), keys.named("outages")):
            for group, noted in client.hgetall(key).items():
                count, since_ms = noted.split()
                client.hset(key, group, f"{int(count)} {int(since_ms) - math.ceil(by_ms)}")

    def _rate(self, key: str | bytes) -> list[int]:
        """Return the two moments in µs that are stored for a rate; zeros when it is unused."""
        return [int(part) for part in (self._client.get(key) or b"0 0").split()]
