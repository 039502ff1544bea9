"""Do the examples of docs/reference/other-queues.md do what the queues did that they replace?"""

from __future__ import annotations

import json
from typing import Any

import pytest
import redis
from django.db import transaction

from groupqueue import handlers
from groupqueue.testing import run_until_empty
from tests.markdown import DOCS, blocks, section

PAGE = DOCS / "reference/other-queues.md"
PAYLOADS = ({"number": 17, "lines": [1, 2.5, None]}, "text", None)


@pytest.fixture
def original(default_client: redis.Redis, queue_prefix: str) -> Any:
    """The adapter, made from the page."""
    [example] = blocks(section(PAGE, "RedisTransport"), "python")
    return _run(example.text)["OriginalTransport"](default_client, queue_prefix)


def _run(example: str) -> dict[str, Any]:
    namespace: dict[str, Any] = {"__name__": "example"}
    exec(compile(example, "example", "exec"), namespace)
    return namespace


def test_the_task_that_other_queues_have_runs_here_after_the_commit(
    groupqueue_server: redis.Redis, transactional_db: None, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(handlers, "_handlers", {})
    *_, ours = blocks(section(PAGE, "Celery, django-rq and Dramatiq"), "python")
    pay = _run(ours.text)["pay"]

    with transaction.atomic():
        pay(17)
        assert run_until_empty().processed == 0

    assert run_until_empty().processed == 1


def test_the_adapter_hands_over_any_json_payload_in_order(original: Any):
    for payload in PAYLOADS:
        original.publish("order-17", payload, priority=2)

    for payload in PAYLOADS:
        lease = original.claim("worker-1", 30)
        assert (lease.group, lease.payload) == ("order-17", payload)
        assert original.claim("worker-2", 30) is None
        original.nack(lease)
        lease = original.claim("worker-2", 30)
        assert lease.payload == payload
        original.ack(lease)

    assert original.claim("worker-1", 30) is None


def test_the_adapter_is_silent_when_the_lease_is_gone(original: Any):
    original.publish("order-17", "paid")
    original.publish("order-17", "shipped")
    lease = original.claim("worker-1", 30)
    original.ack(lease)

    original.ack(lease)
    original.nack(lease, 60)

    assert original.claim("worker-1", 30).payload == "shipped"


def test_messages_that_the_original_stored_are_read_under_its_prefix(
    original: Any, default_client: redis.Redis, queue_prefix: str
):
    elements = [json.dumps(payload) for payload in PAYLOADS]
    default_client.rpush(f"{queue_prefix}:q:order-17", *elements)
    default_client.zadd(f"{queue_prefix}:ready:2", {"order-17": 0})
    default_client.hset(f"{queue_prefix}:prio", "order-17", 2)

    for payload in PAYLOADS:
        lease = original.claim("worker-1", 30)
        assert lease.payload == payload
        original.ack(lease)
