"""Tests for ordered, atomic publishing."""

from __future__ import annotations

import asyncio
import re

import pytest

from groupqueue.core import calls
from groupqueue.core.messages import HEADER_LENGTH, EnvelopeOptions
from groupqueue.exceptions import InvalidArgument, InvalidMessage, WrongKeyType
from tests.transport.group_states import STATES, create_group_in_state
from tests.transport.shards import Shard, envelope

GROUPS = (
    *("a b\nc", "ÅÄÖ-日本-🚀", "{tag}:with:colons", "*?[x]\\", "\0", "q:x", "-1", "1e15"),
    *("x" * 512, "ü" * 256),
)
INVALID_MESSAGES = (
    ("", b"", 0, "''"),
    ("x" * 513, b"", 0, "513"),
    ("ü" * 257, b"", 0, "514"),
    ("\ud800", b"", 0, "ud800"),
    (None, b"", 0, "None"),
    (17, b"", 0, "17"),
    (b"bytes", b"", 0, "bytes"),
    ("g", "text", 0, "str"),
    ("g", None, 0, "NoneType"),
    ("g", b"", 1.5, "1.5"),
    ("g", b"", "high", "'high'"),
    ("g", b"", True, "True"),
    ("g", b"", None, "None"),
)


async def test_claim_returns_the_published_message_and_its_metadata(shard: Shard):
    before = shard.now_ms()
    [identifier] = await shard.publish("order-17", b'["paid",{"id":17}]', priority=3)
    after = shard.now_ms()

    lease = await shard.claim()

    assert (lease.group, lease.id, lease.payload) == ("order-17", identifier, b'["paid",{"id":17}]')
    assert (lease.priority, lease.deliveries, lease.failures, lease.crashes) == (3, 1, 0, 0)
    assert int(before) <= lease.published_ms <= after
    assert lease.expires_ms == 0


async def test_unusual_group_names_and_payloads_are_preserved(shard: Shard):
    for group in GROUPS:
        with shard.row(group):
            await shard.publish(group, b"first", b"second")
            lease = await shard.claim()
            assert (lease.group, await shard.transport.ack(lease)) == (group, 1)
            lease = await shard.claim()
            assert (lease.payload, await shard.transport.ack(lease)) == (b"second", 0)
    for payload in (b"", b"\0\r\n\xff", bytes(range(256)) * 4096):
        with shard.row(payload[:10]):
            await shard.publish("group", payload)
            assert (await shard.claim()).payload == payload


async def test_invalid_message_is_rejected(shard: Shard):
    for group, payload, priority, pattern in INVALID_MESSAGES:
        with shard.row(pattern):
            with pytest.raises(InvalidMessage, match=pattern):
                await shard.transport.publish(group, payload, priority)
            assert shard.names() == set()

    with_options = envelope("")._replace(options=EnvelopeOptions())
    for envelopes in ([envelope("")], [envelope("group"), envelope("")], [with_options]):
        with pytest.raises(InvalidMessage, match=r"group.*empty"):
            await shard.transport.publish_envelopes(envelopes)
    for count in (0, 1001):
        with pytest.raises(InvalidArgument, match=str(count)):
            await shard.transport.publish_envelopes([envelope("group")] * count)
    assert shard.names() == set()


async def test_call_accepts_1000_messages(shard: Shard):
    sent = [envelope("group", str(number).encode()) for number in range(1000)]
    await shard.transport.publish_envelopes(sent)

    stored = shard.redis.lrange(shard.keys.fifo("group"), 0, -1)
    assert [element[:32].decode() for element in stored] == [message.id for message in sent]
    assert [element[HEADER_LENGTH:] for element in stored] == [message.body for message in sent]

    shard.redis.flushdb()
    await shard.transport.publish_envelopes(
        [envelope(f"group-{number}", tier=number % 5) for number in range(1000)]
    )
    assert [shard.redis.zcard(shard.keys.ready(tier)) for tier in range(5)] == [200] * 5


async def test_new_groups_are_ordered_by_first_message(shard: Shard):
    sent = [envelope(group) for group in ("b", "a", "c", "a", "b", "d")]
    await shard.transport.publish_envelopes(sent)
    one_by_one = [f"group-{number * 7 % 30}" for number in range(30)]
    for group in one_by_one:
        await shard.publish(group)

    assert [lease.group for lease in await shard.claim_all()] == ["b", "a", "c", "d", *one_by_one]


async def test_new_groups_are_claimed_first_if_the_arrival_setting_is_front(shard: Shard):
    await shard.publish("old", b"1", b"2")
    shard.unwrapped._arrival = "front"
    await shard.publish("fresh", b"1", b"2")

    fresh = await shard.claim()
    await shard.transport.ack(fresh)

    # Only the first delivery goes to the front.
    assert (fresh.group, (await shard.claim()).group) == ("fresh", "old")


async def test_messages_are_delivered_in_publish_order(shard: Shard):
    await shard.publish("group", b"1", b"2")
    await shard.transport.publish_envelopes([envelope("group", b"3"), envelope("group", b"4")])
    seen = []
    while lease := await shard.claim():
        seen.append(lease.payload)
        if lease.payload == b"2":
            await shard.publish("group", b"later")
        await shard.transport.ack(lease)

    assert seen == [b"1", b"2", b"3", b"4", b"later"]


async def test_publishing_to_an_existing_group_does_not_change_its_state(shard: Shard):
    for state in STATES:
        with shard.row(state):
            await create_group_in_state(shard, state, tier=1)
            position = shard.place("group")

            await shard.publish("group", b"2", priority=4)

            assert shard.place("group") == position
            assert bool(await shard.claim()) == (state == "due")


async def test_settlement_restores_a_group_that_is_missing_from_the_ready_set(shard: Shard):
    await shard.publish("group", b"1")
    lease = await shard.claim()
    shard.redis.zrem(shard.keys.ready(0), "group")

    await shard.publish("group", b"2", priority=4)

    assert await shard.claim() is None
    await shard.transport.ack(lease)
    next_lease = await shard.claim()
    assert (next_lease.payload, next_lease.priority) == (b"2", 0)


async def test_messages_of_each_concurrent_publisher_stay_in_order(shard: Shard):
    async def publisher(number: int) -> None:
        for step in range(10):
            await shard.publish("shared", f"{number}:{step}".encode())

    await asyncio.gather(*(publisher(number) for number in range(20)))

    elements = shard.redis.lrange(shard.keys.fifo("shared"), 0, -1)
    bodies = [element[HEADER_LENGTH:].decode().split(":") for element in elements]
    assert len({element[:32] for element in elements}) == 200
    for number in range(20):
        assert [int(step) for sender, step in bodies if sender == str(number)] == [*range(10)]


# Wrong key types --------------------------------------------------------------------------


async def test_publish_stores_nothing_if_a_key_has_the_wrong_type(shard: Shard):
    same = b"the same twice"
    for wrong, lost in (
        ("q:broken", ""),
        ("ready:2", ""),
        ("ready:4", "known"),  # Searched when a group has lost its tier.
        ("prio", ""),
        ("paused", ""),
    ):
        with shard.row(wrong):
            await shard.publish("known", same, same)
            shard.redis.hdel(shard.named("prio"), lost)
            name = shard.named(wrong)
            shard.redis.delete(name)
            shard.redis.set(name, "foreign")
            before = shard.dump()
            envelopes = [
                *(
                    envelope(group, body)
                    for group in ("known", "first")
                    for body in (same, b"", same)
                ),
                envelope("broken", tier=2),
                envelope("last"),
            ]
            call = calls.publish.publish(shard.prefix, envelopes, publisher="me", sequence=7)

            for _ in range(2):
                with pytest.raises(WrongKeyType, match=re.escape(name)):
                    await shard.transport.perform(call)
                assert shard.dump() == before

            # A rejected call is not recorded, so it can be retried.
            shard.redis.delete(name)
            await shard.transport.perform(call)
            assert [shard.depth(group) for group in ("known", "first", "last")] == [5, 3, 1]
