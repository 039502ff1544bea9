"""Fail, pause and inspect groups through the scripts."""

from __future__ import annotations

from typing import Any

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.explanations import Explanation, decode_explanation
from tests.transport.shards import Shard

LONG_AGO_MS = 1_700_000_000_000


CODEC = JSONCodec()


def body(payload: Any, topic: str = "topic") -> bytes:
    return CODEC.encode(topic, payload, None)


async def publish_dead_letters(shard: Shard, group: str, *payloads: Any, tier: int = 0) -> None:
    """Publish and dead-letter each payload. No other group may be due."""
    await shard.publish(group, *map(body, payloads), priority=tier)
    for _ in payloads:
        lease = await shard.transport.claim("worker", 60)
        assert lease.group == group
        await shard.transport.settle(Settlement.dead(lease, "why", "boom"))


def add_dead_letter(shard: Shard, when_ms: int | None, group: str, **fields: Any) -> str:
    """Add a dead letter at `when_ms` (default: now) and return its entry id."""
    message = b"%013d" % LONG_AGO_MS + b"0" * 13 + body(fields.pop("payload", 1))
    dead_letter = {
        "group": group,
        "tier": "0",
        "element": new_id().encode() + message,
        "reason": "why",
        "error": "",
        "deliveries": "1",
        "failures": "1",
    } | fields
    entry = "*" if when_ms is None else f"{when_ms}-0"
    return shard.redis.xadd(shard.named("dead"), dead_letter, id=entry).decode()


async def fail_group(shard: Shard, count: int, *, group: str = "group", tier: int = 0) -> list[str]:
    """Publish numbered messages, settle the first with `dead_group` and return the ids."""
    ids = await shard.publish_many([(group, b"%d" % number, tier) for number in range(count)])
    lease = await shard.claim()
    assert lease.id == ids[0]
    await shard.transport.settle(Settlement.dead_group(lease, "max_attempts", "boom"))
    return ids


async def explain(shard: Shard, group: str = "group") -> Explanation:
    return await shard.transport.perform(
        calls.inspection.explain(shard.prefix, group, decode_explanation)
    )


async def pause(shard: Shard, group: str = "group") -> bool:
    return await shard.transport.perform(calls.operations.pause(shard.prefix, group, "why"))
