"""How does a test get the data that a release has stored, as if that had been a moment ago?

`store.py` made it, and says what is in each group.
"""

from __future__ import annotations

import base64
import json
import re
import time
from pathlib import Path
from typing import Any

from groupqueue import Delivery, handler

SCHEMA_1 = Path(__file__).with_name("schema-1.json")
"""Written by acc2091."""
SCHEMA_2 = Path(__file__).with_name("schema-2.json")
"""The same groups on four shards, written by ce9bbe3."""

handled: list[Delivery] = []
"""What has been handled of it."""


@handler("promises.kept")
def keep(delivery: Delivery) -> None:
    """Handle a stored message."""
    assert delivery.headers == {"by": "acc2091"}
    handled.append(delivery)


# Epoch-ms, or epoch-µs with 16 digits: a number by itself, or the two at the head of a message.
MOMENT = re.compile(rb'\d{13}(?=(?:\d{13})?\[")|\b\d{13}(?:\d{3})?\b')


def restore(client: Any, file: Path, *, hours_ago: float = 0) -> int:
    """Restore keys as if they were stored `hours_ago`; return the shift of timestamps in ms."""
    handled.clear()
    stored = json.loads(file.read_text())
    by_ms = time.time_ns() // 10**6 - int(hours_ago * 3_600_000) - stored["stored_ms"]
    for name, dump in stored["values"].items():
        key, expires_ms = name.encode("latin-1"), stored["expire_ms"].get(name)
        client.restore(
            key, expires_ms + by_ms if expires_ms else 0, base64.b64decode(dump), absttl=True
        )
        _move(client, key, by_ms)
    return by_ms


def _move(client: Any, key: bytes, by_ms: int) -> None:
    """Move all moments in a key's value; one that has expired meanwhile is gone."""

    def moved(value: bytes) -> bytes:
        return MOMENT.sub(_later, value)

    def _later(found: re.Match[bytes]) -> bytes:
        moment = int(found[0])
        return b"%0*d" % (len(found[0]), moment and moment + by_ms * 10 ** (len(found[0]) - 13))

    match client.type(key):
        case b"string":
            client.set(key, moved(client.get(key)), keepttl=True)
        case b"list":
            for place, element in enumerate(client.lrange(key, 0, -1)):
                client.lset(key, place, moved(element))
        case b"hash":
            client.hset(key, mapping={name: moved(v) for name, v in client.hgetall(key).items()})
        case b"zset":
            scores = client.zrange(key, 0, -1, withscores=True)
            # Small scores are not timestamps, and the relay stores negated ones.
            client.zadd(key, {n: s + by_ms * ((s > 10**12) - (s < -(10**12))) for n, s in scores})
        case b"stream":
            letters = client.xrange(key)
            client.delete(key)
            for entry, fields in letters:
                client.xadd(key, {name: moved(v) for name, v in fields.items()}, id=moved(entry))
