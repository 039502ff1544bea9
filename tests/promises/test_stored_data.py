"""Tests that messages stored by earlier versions can be read and are delivered in order."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

import pytest
import redis

from groupqueue import get_queue, publish
from groupqueue.testing import run_until_empty
from tests.promises.stored import SCHEMA_1, SCHEMA_2, handled, restore
from tests.shards.conftest import reshard


@pytest.mark.parametrize(("file", "shards"), [(SCHEMA_1, 1), (SCHEMA_2, 4)])
def test_stored_data_passes_audit_and_inspection(
    default_client: redis.Redis, settings, file: Path, shards: int
) -> None:
    restore(default_client, file)
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"SHARDS": shards}}
    queue = get_queue()

    assert queue.audit().faults == ()
    explanations = {group: queue.explain(group) for group in STATES}
    assert {group: (info.state, info.group.depth) for group, info in explanations.items()} == STATES
    assert explanations["halted"].group.held_reason == "max_attempts"
    assert explanations["paused"].group.held_reason == "waiting for the supplier"
    assert explanations["retried"].group.last_error == "OSError: busy"
    assert explanations["leased"].holder["host"] == "old"
    assert explanations["rated"].group.rate == "1/h"
    assert "2 " in explanations["doomed"].reason
    assert "dead" in explanations["doomed"].reason
    concurrent = explanations["wide"].group
    assert (concurrent.width, concurrent.in_flight, concurrent.started, concurrent.halted) == (
        4,
        1,
        3,
        1,
    )
    assert [message.payload for message in queue.peek("waiting").messages] == [
        {"n": 1},
        {"n": 2},
        {"n": 3},
    ]
    assert [(message.group, message.is_held) for message in queue.scheduled().messages] == [
        ("scheduled", False),
        ("held", True),
    ]
    dead_letters = queue.dead_letters().letters
    assert [(entry.group, entry.reason) for entry in dead_letters] == [
        ("doomed", "max_attempts"),
        ("dead", "rejected"),
        ("dead", "rejected"),
    ]
    snapshot = queue.snapshot()
    assert (snapshot.stopped_reason, snapshot.rate) == ("moving the database", "1000/s:1000")
    assert [worker.id for worker in snapshot.workers] == ["dead-worker"]
    [once] = queue.peek("once").messages
    assert publish("promises.kept", {"n": 1}, group="once", dedup_key="payment-1") == once.id


STATES = {
    "batch": ("leased", 4),
    "dead": ("due", 1),
    "doomed": ("due", 2),
    "expiring": ("due", 2),
    "halted": ("halted", 2),
    "held": ("scheduled", 2),
    "leased": ("leased", 2),
    "once": ("due", 1),
    "paused": ("paused", 2),
    "rated": ("rate-limited", 2),
    "retried": ("parked", 2),
    "scheduled": ("empty", 0),
    "urgent": ("due", 1),
    "waiting": ("due", 3),
    "wide": ("leased", 2),
}


@pytest.mark.parametrize(
    ("file", "shards"), [(SCHEMA_1, 1), (SCHEMA_1, 16), (SCHEMA_2, 4), (SCHEMA_2, 7)]
)
def test_stored_messages_are_delivered_in_order(
    default_client: redis.Redis, settings, file: Path, shards: int
) -> None:
    # After two hours, the crashed worker's leases and one message have expired.
    restore(default_client, file, hours_ago=2)
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"SHARDS": shards}}
    if (file, shards) != (SCHEMA_2, 4):
        reshard(shards)
    queue = get_queue()

    assert queue.audit().faults == ()
    assert run_until_empty().processed == 0
    assert queue.start()
    assert all(queue.resume(group) for group in ("halted", "paused", "wide"))
    run_until_empty(advance_parked=True)

    numbers = defaultdict(list)
    for delivery in handled:
        numbers[delivery.group].append(delivery.payload["n"])
    assert sorted(numbers.pop("wide")) == [1, 2, 3, 4, 5]  # Concurrent groups are unordered.
    assert numbers == {
        "batch": [1, 2, 3, 4],
        "dead": [3],
        "expiring": [1],
        "halted": [1, 2],
        "held": [1, 2],
        "leased": [1, 2],
        "once": [1],
        "paused": [1, 2],
        "rated": [1, 2],
        "retried": [1, 2],
        "scheduled": [1],
        "urgent": [1],
        "waiting": [1, 2, 3],
    }
    assert {
        (delivery.group, delivery.payload["n"]) for delivery in handled if delivery.crashes
    } == {
        ("batch", 1),
        ("leased", 1),
        ("wide", 3),
    }
    assert {
        (delivery.group, delivery.payload["n"]) for delivery in handled if delivery.attempt == 2
    } == {
        ("retried", 1),
        ("wide", 1),
    }

    handled.clear()
    assert queue.redrive() == 5
    run_until_empty()

    for group, expected in {"dead": [1, 2], "doomed": [1, 2, 3]}.items():
        assert [
            delivery.payload["n"] for delivery in handled if delivery.group == group
        ] == expected
    audit, counters = queue.audit(), dict(queue.snapshot().counters)
    assert (audit.faults, audit.groups, audit.is_complete) == ((), 0, True)
    assert counters == counters | {
        "published": 37,
        "acked": 36,
        "expired": 1,
        "delivered": 48,
        "retried": 2,
        "halted": 2,
        "dead": 5,
        "redriven": 5,
    }
