"""Restore Redis data written by an old version, with its timestamps shifted to the present.

`store.py` generated the data and describes each group.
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
"""The Redis data written by commit acc2091."""
SCHEMA_2 = Path(__file__).with_name("schema-2.json")
"""The same groups on four shards, written by ce9bbe3."""

handled: list[Delivery] = []
"""The deliveries handled since the last `restore`."""


@handler("promises.kept")
def record_delivery(delivery: Delivery) -> None:
    assert delivery.headers == {"by": "acc2091"}
    handled.append(delivery)


# Matches a Unix timestamp in ms (13 digits) or µs (16 digits), alone or in a message header.
TIMESTAMP = re.compile(rb'\d{13}(?=(?:\d{13})?\[")|\b\d{13}(?:\d{3})?\b')


def restore(client: Any, file: Path, *, hours_ago: float = 0) -> int:
    """Restore the keys as if they were `hours_ago` hours old. Return the time offset in ms."""
    handled.clear()
    stored = json.loads(file.read_text())
    shift_ms = time.time_ns() // 10**6 - int(hours_ago * 3_600_000) - stored["stored_ms"]
    for name, dump in stored["values"].items():
        key, expires_ms = name.encode("latin-1"), stored["expire_ms"].get(name)
        client.restore(
            key, expires_ms + shift_ms if expires_ms else 0, base64.b64decode(dump), absttl=True
        )
        _shift_timestamps(client, key, shift_ms)
    return shift_ms


def _shift_timestamps(client: Any, key: bytes, shift_ms: int) -> None:
    """Shift all timestamps in a key's value. Keys that have already expired are skipped."""

    def shift(value: bytes) -> bytes:
        return TIMESTAMP.sub(shift_match, value)

    def shift_match(match: re.Match[bytes]) -> bytes:
        timestamp = int(match[0])
        return b"%0*d" % (
            len(match[0]),
            timestamp and timestamp + shift_ms * 10 ** (len(match[0]) - 13),
        )

    match client.type(key):
        case b"string":
            client.set(key, shift(client.get(key)), keepttl=True)
        case b"list":
            for index, element in enumerate(client.lrange(key, 0, -1)):
                client.lset(key, index, shift(element))
        case b"hash":
            client.hset(key, mapping={name: shift(v) for name, v in client.hgetall(key).items()})
        case b"zset":
            scores = client.zrange(key, 0, -1, withscores=True)
            # Small scores are not timestamps. The relay stores timestamps as negative scores.
            client.zadd(
                key, {n: s + shift_ms * ((s > 10**12) - (s < -(10**12))) for n, s in scores}
            )
        case b"stream":
            entries = client.xrange(key)
            client.delete(key)
            for entry, fields in entries:
                client.xadd(key, {name: shift(v) for name, v in fields.items()}, id=shift(entry))
