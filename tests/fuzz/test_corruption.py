"""Fuzz tests: corrupt messages must be dead-lettered without stopping the worker.

Each corrupt message is the head of its own group and is followed by a valid one.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Sequence

import pytest
import redis
from hypothesis import given
from hypothesis import strategies as st
from pytest_django import Settings

from groupqueue import Delivery, handler, publish, registry
from groupqueue.core.messages import Outgoing
from groupqueue.management.base import EXIT_EXCEEDED
from groupqueue.publishing import publish_many
from groupqueue.queues import get_queue
from groupqueue.queues.base import MAX_PAGE_SIZE
from support.servers import Server
from tests.fuzz.inline_worker import drain_queue
from tests.fuzz.strategies import FUZZ_TIMES, fuzz_timeout, fuzzed
from tests.management.conftest import run_cli

pytestmark = fuzz_timeout

PAYLOAD = {"n": "bad", "amount": 12.5}
UNKNOWN_TOPIC = "this worker has no handler for topic"


@pytest.fixture(autouse=True)
def client(server: Server, redis_client: redis.Redis, settings: Settings) -> redis.Redis:
    """Configure the default queue to dead-letter failed messages. Parametrised by server type."""
    settings.GROUPQUEUE = {
        "default": {"CONNECTION": server.url, "ON_EXHAUSTED": "dead_letter", "MAX_ATTEMPTS": 1}
    }
    return redis_client


@pytest.fixture
def handled(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[tuple[str, object]]]:
    """Register a single handler and return the (group, payload) pairs that it receives."""
    monkeypatch.setattr(registry, "_handlers", {})
    seen: list[tuple[str, object]] = []

    @handler("note")
    def note(delivery: Delivery) -> None:
        # These operations must succeed for any delivery.
        _ = (repr(delivery), delivery.message.published_at, delivery.message.expires_at)
        seen.append((delivery.group, delivery.payload))

    return seen


def corrupted_versions(original: bytes) -> Iterator[bytes]:
    """Yield copies of `original` that are truncated or have one byte changed, inserted or deleted.

    If FUZZ_TIMES isn't set, only every fifth byte is corrupted.
    """
    yield b""
    for offset, byte in list(enumerate(original))[:: 1 if FUZZ_TIMES else 5]:
        before, after = original[:offset], original[offset + 1 :]
        yield before  # Truncated.
        yield before + after  # One byte deleted.
        yield before + b"\0" + after
        yield before + b"\xff" + after
        yield before + bytes([byte ^ 1]) + after
        yield before + bytes([byte ^ 0x80]) + after
        yield before + b"9" + after
        yield before + bytes([byte]) * 2 + after
        yield before + b"\xc3" + bytes([byte]) + after


def store_as_heads(
    client: redis.Redis, elements: Sequence[bytes], *, width: int | None = None
) -> None:
    """Store each element as the head of its own group, followed by a valid message."""
    queue = get_queue()
    groups = [f"group-{number}" for number in range(len(elements))]
    messages = [
        Outgoing("note", {"n": n}, group=group, width=width)
        for group in groups
        for n in ("bad", "good")
    ]
    publish_many(messages, on_commit=False)
    with client.pipeline() as pipeline:
        for group, element in zip(groups, elements, strict=True):
            pipeline.lset(f"{queue.prefix}:q:{group}", 0, element)
        pipeline.execute()


def assert_all_processed(
    client: redis.Redis,
    handled: list[tuple[str, object]],
    elements: Sequence[bytes],
    *,
    width: int | None = None,
) -> Counter[str]:
    """Assert that every message is accounted for, and return the count of each outcome."""
    queue = get_queue()
    good = {group for group, payload in handled if payload == {"n": "good"}}
    dead_letters = queue.dead_letters(limit=10**6).letters
    assert {dead_letter.reason for dead_letter in dead_letters} <= {"corrupt"}
    assert all("is not" in dead_letter.error for dead_letter in dead_letters)
    parked = queue.snapshot(limit=MAX_PAGE_SIZE).parked
    assert all(view.last_error.startswith(UNKNOWN_TOPIC) for view in parked)
    outcomes = Counter(
        good=len(good),
        waiting=len(parked),
        changed=len(handled) - len(good),
        expired=int(client.hget(f"{queue.prefix}:stats", "expired") or 0),
        corrupt=len(dead_letters),
    )
    # A message with an unknown topic blocks its group, unless the group is concurrent.
    assert outcomes["good"] == len(elements) - (0 if width else outcomes["waiting"])
    # No message is silently lost or processed twice.
    heads = outcomes["waiting"] + outcomes["changed"] + outcomes["expired"] + outcomes["corrupt"]
    assert heads == len(elements)
    return outcomes


def valid_element(client: redis.Redis) -> bytes:
    """Return the stored bytes of a valid message."""
    publish("note", PAYLOAD, group="whole", headers={"h": 1}, expires_in=3600, on_commit=False)
    element = client.lindex(f"{get_queue().prefix}:q:whole", 0)
    client.flushdb()
    return bytes(element)


def test_worker_survives_corruption_at_any_offset(
    client: redis.Redis, handled: list[tuple[str, object]], caplog: pytest.LogCaptureFixture
) -> None:
    elements = list(corrupted_versions(valid_element(client)))

    for batch, width in [(None, None), (10, None), (None, 2)]:
        client.flushdb()
        handled.clear()
        store_as_heads(client, elements, width=width)

        with caplog.at_level(logging.CRITICAL):
            drain_queue(batch=batch)

        outcomes = assert_all_processed(client, handled, elements, width=width)
        assert all(outcomes.values()), outcomes


@given(
    st.lists(
        st.binary(max_size=120)
        | st.tuples(st.from_regex(rb"\A[0-9a-f]{32}[0-9]{26}\Z"), st.binary(max_size=60)).map(
            b"".join
        )
        | st.tuples(st.binary(min_size=58, max_size=58), st.just(b'["note",1]')).map(b"".join),
        min_size=1,
        max_size=100,
    )
)
@fuzzed(15)
def test_worker_survives_message_of_random_bytes(
    client: redis.Redis,
    handled: list[tuple[str, object]],
    caplog: pytest.LogCaptureFixture,
    elements: list[bytes],
) -> None:
    client.flushdb()
    handled.clear()
    store_as_heads(client, elements)

    with caplog.at_level(logging.CRITICAL):
        drain_queue()

    assert_all_processed(client, handled, elements)


def publish_later(count: int, width: int | None) -> list[str]:
    """Schedule `count` messages, one per group, and return their ids.

    All group names have the same length, so that byte offsets are the same in every record.
    """
    messages = [
        Outgoing("note", PAYLOAD, group=f"group-{n:04}", delay=60, width=width)
        for n in range(count)
    ]
    return publish_many(messages, on_commit=False)


def test_worker_survives_corrupt_scheduled_messages(
    client: redis.Redis, handled: list[tuple[str, object]], caplog: pytest.LogCaptureFixture
) -> None:
    queue = get_queue()
    schedule_key, data_key = f"{queue.prefix}:scheduled", f"{queue.prefix}:scheduled:data"
    for width in (None, 2):
        client.flushdb()
        handled.clear()
        [message_id] = publish_later(1, width)
        count = len(list(corrupted_versions(client.hget(data_key, message_id))))
        client.flushdb()
        ids = publish_later(count, width)
        versions = [
            list(corrupted_versions(data))[n] for n, data in enumerate(client.hmget(data_key, ids))
        ]
        client.hset(data_key, mapping=dict(zip(ids, versions, strict=True)))
        client.zadd(schedule_key, dict.fromkeys(ids, 0))
        publish("note", {"n": "good"}, group="good", on_commit=False)

        with caplog.at_level(logging.CRITICAL):
            drain_queue()

        assert ("good", {"n": "good"}) in handled
        dead_letters = queue.dead_letters(limit=10**6).letters
        assert {dead_letter.reason for dead_letter in dead_letters} == {"corrupt"}
        parked = queue.snapshot(limit=MAX_PAGE_SIZE).parked
        assert all(view.last_error.startswith(UNKNOWN_TOPIC) for view in parked)
        # Unreadable records stay in place and are reported by the audit. Workers skip them.
        faults = Counter(fault.code for fault in queue.check_integrity().faults)
        assert faults == {"bad-schedule": client.zcard(schedule_key)}
        outcomes = {
            "handled": len(handled) - 1,
            "corrupt": len(dead_letters),
            "waiting": len(parked),
            "expired": int(client.hget(f"{queue.prefix}:stats", "expired") or 0),
            "reported": faults.total(),
        }
        assert sum(outcomes.values()) == count, outcomes


def test_corrupt_messages_can_be_inspected_and_redriven(
    client: redis.Redis, handled: list[tuple[str, object]], caplog: pytest.LogCaptureFixture
) -> None:
    elements = list(corrupted_versions(valid_element(client)))[::2]
    store_as_heads(client, elements)
    groups = [["explain", "group-0"], ["peek", "group-0"], ["peek", "group-9", "--payloads"]]
    commands = [["stats"], ["groups", "--limit", "200"], ["doctor"], *groups]

    for command in (*commands, *([*command, "--json"] for command in commands)):
        result = run_cli(*command)
        assert result.code in (0, EXIT_EXCEEDED), result.error
        assert all(line.isprintable() for line in result.stdout.split("\n"))
    with caplog.at_level(logging.CRITICAL):
        drain_queue()
        before = assert_all_processed(client, handled, elements)
        assert run_cli("dead", "--limit", "1000").stdout.replace("\n", "").isprintable()
        assert run_cli("redrive", "--all").code == 0
        assert get_queue().dead_letters().total == 0
        drain_queue()

    assert assert_all_processed(client, handled, elements) == before
