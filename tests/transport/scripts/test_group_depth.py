"""Is a call refused as a whole that would make a group deeper than it may be?"""

from __future__ import annotations

from typing import Any

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import ScriptCall, Settlement
from groupqueue.exceptions import DedupConflict, GroupFull, InvalidArgument, ServerUnavailable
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
from tests.transport.proxy import Proxy
from tests.transport.shards import Shard, envelope


def limit(shard: Shard, depth: int) -> None:
    """Let groups have so many messages at most."""
    shard.unwrapped._max_group_depth = depth


async def test_a_call_that_would_overfill_one_group_is_refused_for_all(shard: Shard):
    limit(shard, 3)
    await shard.publish_many([("a", b"1", 0), ("b", b"1", 0), ("b", b"2", 0)])
    before = shard.dump()

    for sent, group, depth in (("cabab", "b", 2), ("caaa", "a", 1), ("cccc", "c", 0)):
        with pytest.raises(GroupFull) as refusal:
            await send(shard, *map(envelope, sent))
        assert (refusal.value.group, refusal.value.depth, refusal.value.limit) == (group, depth, 3)
        assert shard.dump() == before

    await send(shard, *map(envelope, "caba"))
    assert [shard.depth(group) for group in "abc"] == [3, 3, 1]
    audit(shard)


async def test_held_messages_and_the_leased_head_count_and_duplicates_do_not(shard: Shard):
    limit(shard, 2)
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


async def test_scheduled_messages_and_dead_letters_join_a_full_group(shard: Shard):
    limit(shard, 2)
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


async def test_with_a_limit_a_call_takes_five_hundred_messages(shard: Shard):
    limit(shard, 1_000)

    with pytest.raises(InvalidArgument, match="1 to 500"):
        await shard.transport.publish_envelopes([envelope("group") for _ in range(501)])
    await shard.transport.publish_envelopes([envelope("group") for _ in range(500)])


# Repeated calls --------------------------------------------------------------------------


async def test_the_last_place_taken_is_not_refused_when_the_call_is_repeated(shard: Shard):
    call = calls.publish(
        shard.prefix, [envelope("group")], publisher="me", sequence=1, max_group_depth=1
    )

    assert [await shard.transport.perform(call) for _ in range(2)] == [{}, {}]

    assert shard.depth("group") == 1


async def test_refused_calls_do_not_use_up_publishers_names(proxied_shard: Shard):
    limit(proxied_shard, 1)
    await send(proxied_shard, keyed("key"))
    for number in range(3):
        with pytest.raises(GroupFull):
            await proxied_shard.publish("group")
        with pytest.raises(DedupConflict):
            await send(proxied_shard, keyed("key", body=b"other"))
        await proxied_shard.publish(f"group-{number}")

    assert len([name for name in proxied_shard.names() if name.startswith("publisher:")]) == 1


async def test_what_was_refused_is_not_stored_later_when_its_first_attempt_arrives(
    proxied_shard: Shard, proxy: Proxy
):
    limit(proxied_shard, 1)
    await proxied_shard.publish("group", b"before")
    proxy.hold_request()
    with pytest.raises(GroupFull):
        await proxied_shard.publish("group", b"refused")
    assert bodies(await handle_all(proxied_shard)) == [b"before"]

    assert b"repeated" in proxy.deliver_held()

    assert proxied_shard.depth("group") == 0
    await proxied_shard.publish("group", b"after")
    assert bodies(await handle_all(proxied_shard)) == [b"after"]


async def test_a_refusal_does_not_stand_when_the_first_attempt_has_come_through_since(
    proxied_shard: Shard, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    limit(proxied_shard, 1)
    await proxied_shard.publish("group", b"before")
    proxy.hold_request()
    make = calls.consume_sequence_number

    def arrive_first(refused: ScriptCall[Any]) -> ScriptCall[bool]:
        proxied_shard.redis.delete(proxied_shard.keys.fifo("group"))
        assert b"ok" in proxy.deliver_held()
        return make(refused)

    monkeypatch.setattr(calls, "consume_sequence_number", arrive_first)

    await proxied_shard.publish("group", b"late")

    assert proxied_shard.depth("group") == 1


async def test_a_refusal_that_may_not_stand_is_told_as_not_known(
    proxied_shard: Shard, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    limit(proxied_shard, 1)
    await proxied_shard.publish("group", b"before")
    proxy.lose_request()
    make = calls.consume_sequence_number

    def lose_the_reply(refused: ScriptCall[Any]) -> ScriptCall[bool]:
        proxy.lose_reply()
        return make(refused)

    monkeypatch.setattr(calls, "consume_sequence_number", lose_the_reply)

    # A further attempt would be answered "repeated", as if the message were stored.
    with pytest.raises(ServerUnavailable, match="not known whether the messages were stored"):
        await proxied_shard.publish("group", b"refused")

    assert proxied_shard.depth("group") == 1
