"""Run the examples in the guide to migrating from RedisTransport."""

from __future__ import annotations

import json
from typing import Any

import pytest
import redis

from tests.markdown import DOCS, blocks, section

PAYLOADS = ({"number": 17, "lines": [1, 2.5, None]}, "text", None)


@pytest.fixture
def adapter(default_client: redis.Redis, queue_prefix: str) -> Any:
    text = section(DOCS / "how-to/without-django.md", "Migrating from harel's RedisTransport")
    [example] = blocks(text, "python")
    return example.run()["OriginalTransport"](default_client, queue_prefix)


def test_adapter_delivers_json_in_order(adapter: Any):
    for payload in PAYLOADS:
        adapter.publish("order-17", payload, priority=2)

    for payload in PAYLOADS:
        lease = adapter.claim("worker-1", 30)
        assert (lease.group, lease.payload) == ("order-17", payload)
        assert adapter.claim("worker-2", 30) is None
        adapter.nack(lease)
        lease = adapter.claim("worker-2", 30)
        assert lease.payload == payload
        adapter.ack(lease)

    assert adapter.claim("worker-1", 30) is None


def test_adapter_ignores_stale_lease(adapter: Any):
    adapter.publish("order-17", "paid")
    adapter.publish("order-17", "shipped")
    lease = adapter.claim("worker-1", 30)
    adapter.ack(lease)

    adapter.ack(lease)
    adapter.nack(lease, 60)

    assert adapter.claim("worker-1", 30).payload == "shipped"


def test_adapter_reads_legacy_messages(
    adapter: Any, default_client: redis.Redis, queue_prefix: str
):
    elements = [json.dumps(payload) for payload in PAYLOADS]
    default_client.rpush(f"{queue_prefix}:q:order-17", *elements)
    default_client.zadd(f"{queue_prefix}:ready:2", {"order-17": 0})
    default_client.hset(f"{queue_prefix}:prio", "order-17", 2)

    for payload in PAYLOADS:
        lease = adapter.claim("worker-1", 30)
        assert lease.payload == payload
        adapter.ack(lease)
