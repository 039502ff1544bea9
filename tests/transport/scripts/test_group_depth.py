"""Tests for the maximum group depth."""

from __future__ import annotations

from typing import Any

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import ScriptCall, Settlement
from groupqueue.exceptions import DedupConflict, GroupFull, InvalidArgument, ServerUnavailable
from support.proxy import Proxy
from tests.transport.envelopes import (
    audit,
    bodies,
    handle_all,
    held,
    keyed,
    promote,
    scheduled,
    send,
    set_due,
)
from tests.transport.shards import Shard, envelope


def set_max_depth(shard: Shard, depth: int) -> None:
    """Set the maximum number of messages per group."""
    shard.unwrapped._max_group_depth = depth


async def test_publish_stores_nothing_if_any_group_is_full(shard: Shard):
    set_max_depth(shard, 3)
    await shard.publish_many([("a", b"1", 0), ("b", b"1", 0), ("b", b"2", 0)])
    before = shard.dump()

    for sent, group, depth in (("cabab", "b", 2), ("caaa", "a", 1), ("cccc", "c", 0)):
        with pytest.raises(GroupFull) as excinfo:
            await send(shard, *map(envelope, sent))
        assert (excinfo.value.group, excinfo.value.depth, excinfo.value.limit) == (group, depth, 3)
        assert shard.dump() == before

    await send(shard, *map(envelope, "caba"))
    assert [shard.depth(group) for group in "abc"] == [3, 3, 1]
    audit(shard)


async def test_depth_counts_held_and_leased_messages_but_not_duplicates(shard: Shard):
    set_max_depth(shard, 2)
    first = keyed("key")
    await send(shard, first, envelope("group", b"2"), held("held"), envelope("held"))
    assert await shard.transport.publish_envelopes([keyed("key")]) == {0: first.id}
    lease = await shard.claim()
    for group in ("group", "held"):
        with pytest.raises(GroupFull):
            await shard.publish(group, b"3")

    await shard.transport.ack(lease)

    await shard.publish("group", b"3")
    assert bodies(await handle_all(shard)) == [b"2", b"3"]


async def test_due_scheduled_messages_and_redrives_ignore_depth_limit(shard: Shard):
    set_max_depth(shard, 2)
    await shard.publish("group", b"dead")
    await shard.transport.settle(Settlement.dead(await shard.claim(), "why"))
    ids = await send(shard, *(scheduled("group", b"%d" % n) for n in (3, 4, 5)))
    await shard.publish("group", b"1", b"2")
    set_due(shard, *ids)

    await promote(shard)
    assert await shard.redrive() == 1

    assert shard.depth("group") == 6
    with pytest.raises(GroupFull):
        await shard.publish("group")
    assert bodies(await handle_all(shard)) == [b"dead", b"1", b"2", b"3", b"4", b"5"]


async def test_publish_call_is_limited_to_500_messages_if_a_depth_limit_is_set(shard: Shard):
    set_max_depth(shard, 1_000)

    with pytest.raises(InvalidArgument, match="1 to 500"):
        await shard.transport.publish_envelopes([envelope("group") for _ in range(501)])
    await shard.transport.publish_envelopes([envelope("group") for _ in range(500)])


# Retries ----------------------------------------------------------------------------------


async def test_retried_publish_succeeds_even_if_its_first_attempt_filled_the_group(shard: Shard):
    call = calls.publish.publish(
        shard.prefix, [envelope("group")], publisher="me", sequence=1, max_group_depth=1
    )

    assert [await shard.transport.perform(call) for _ in range(2)] == [{}, {}]

    assert shard.depth("group") == 1


async def test_publisher_keeps_its_id_after_a_rejected_publish(proxied_shard: Shard):
    set_max_depth(proxied_shard, 1)
    await send(proxied_shard, keyed("key"))
    for number in range(3):
        with pytest.raises(GroupFull):
            await proxied_shard.publish("group")
        with pytest.raises(DedupConflict):
            await send(proxied_shard, keyed("key", body=b"other"))
        await proxied_shard.publish(f"group-{number}")

    assert len([name for name in proxied_shard.names() if name.startswith("publisher:")]) == 1


async def test_message_rejected_by_a_full_group_is_not_stored_if_a_delayed_copy_arrives(
    proxied_shard: Shard, proxy: Proxy
):
    set_max_depth(proxied_shard, 1)
    await proxied_shard.publish("group", b"before")
    proxy.hold_request()
    with pytest.raises(GroupFull):
        await proxied_shard.publish("group", b"refused")
    assert bodies(await handle_all(proxied_shard)) == [b"before"]

    assert b"repeated" in proxy.deliver_held()

    assert proxied_shard.depth("group") == 0
    await proxied_shard.publish("group", b"after")
    assert bodies(await handle_all(proxied_shard)) == [b"after"]


async def test_publish_succeeds_if_a_delayed_request_arrives_when_the_group_is_no_longer_full(
    proxied_shard: Shard, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    set_max_depth(proxied_shard, 1)
    await proxied_shard.publish("group", b"before")
    proxy.hold_request()
    original = calls.publish.consume_sequence_number

    def deliver_delayed_attempt(rejected: ScriptCall[Any]) -> ScriptCall[bool]:
        proxied_shard.redis.delete(proxied_shard.keys.fifo("group"))
        assert b"ok" in proxy.deliver_held()
        return original(rejected)

    monkeypatch.setattr(calls.publish, "consume_sequence_number", deliver_delayed_attempt)

    await proxied_shard.publish("group", b"late")

    assert proxied_shard.depth("group") == 1


async def test_publish_to_full_group_reports_unknown_outcome_after_repeated_network_errors(
    proxied_shard: Shard, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    set_max_depth(proxied_shard, 1)
    await proxied_shard.publish("group", b"before")
    proxy.lose_request()
    original = calls.publish.consume_sequence_number

    def lose_reply(rejected: ScriptCall[Any]) -> ScriptCall[bool]:
        proxy.lose_reply()
        return original(rejected)

    monkeypatch.setattr(calls.publish, "consume_sequence_number", lose_reply)

    # Another attempt would get the reply "repeated", wrongly implying success.
    with pytest.raises(ServerUnavailable, match="not known"):
        await proxied_shard.publish("group", b"refused")

    assert proxied_shard.depth("group") == 1
