"""Does a call whose reply, or request, was lost have one effect, however it is repeated?"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.identifiers import new_id
from groupqueue.exceptions import OutcomeUnknown, ServerUnavailable
from groupqueue.transport.base import RETRY_DELAYS_SECONDS
from tests.transport.envelopes import scheduled, send, stat
from tests.transport.proxy import Proxy
from tests.transport.shards import ONE_HOUR, Shard

TRIES = len(RETRY_DELAYS_SECONDS) + 1


# Publishing ------------------------------------------------------------------------------


async def test_failure_16_a_publish_is_repeated_through_several_losses_and_has_one_effect(
    proxied_shard: Shard, proxy: Proxy
):
    proxy.lose_reply()
    proxy.lose_request()
    proxy.lose_reply()

    [identifier] = await proxied_shard.publish("group", b"once")

    assert proxy.commands.count("EVALSHA") == 4
    [element] = proxied_shard.redis.lrange(proxied_shard.keys.fifo("group"), 0, -1)
    assert element[:32].decode() == identifier
    assert proxied_shard.redis.hgetall(proxied_shard.named("backlog")) == {b"0": b"1"}


async def test_a_publish_that_stays_without_an_answer_says_that_it_may_have_been_stored(
    proxied_shard: Shard, proxy: Proxy
):
    proxy.lose_reply(times=TRIES)

    with pytest.raises(ServerUnavailable, match="not known whether the messages were stored"):
        await proxied_shard.publish("group", b"once")

    assert proxy.commands.count("EVALSHA") == TRIES
    assert proxied_shard.depth("group") == 1


async def test_an_original_that_arrives_after_its_repetition_and_others_has_no_second_effect(
    proxied_shard: Shard, proxy: Proxy
):
    proxy.hold_request()
    await proxied_shard.publish("group", b"1", b"2")
    while lease := await proxied_shard.claim():
        await proxied_shard.transport.ack(lease)
    before = proxied_shard.dump()

    assert b"repeated" in proxy.deliver_held()

    assert proxied_shard.dump() == before
    assert stat(proxied_shard, "published") == 2


async def test_what_follows_an_unanswered_publish_is_not_taken_for_its_repetition(
    proxied_shard: Shard, proxy: Proxy
):
    await proxied_shard.publish("group", b"before")
    proxy.hold_request()
    proxy.lose_request(times=TRIES - 1)
    with pytest.raises(ServerUnavailable):
        await proxied_shard.publish("group", b"unanswered")

    await proxied_shard.publish("group", b"after")
    proxy.deliver_held()

    # The unanswered one may still arrive; neither hides the other.
    bodies = proxied_shard.redis.lrange(proxied_shard.keys.fifo("group"), 0, -1)
    assert [body[58:] for body in bodies] == [b"before", b"after", b"unanswered"]


# Claiming and settling -------------------------------------------------------------------


async def test_failure_09_an_ack_is_sent_again_and_pops_one_message(
    proxied_shard: Shard, proxy: Proxy
):
    await proxied_shard.publish("group", b"1", b"2", b"3")
    lease = await proxied_shard.claim()
    proxy.lose_request()
    assert await proxied_shard.transport.renew([lease], ONE_HOUR) == []
    proxy.lose_request()
    assert await proxied_shard.transport.ack(lease) == 2

    lease = await proxied_shard.claim()
    proxy.lose_reply()
    # The repetition cannot tell its first try's success from a lost lease, and says so.
    with pytest.raises(OutcomeUnknown):
        await proxied_shard.transport.ack(lease)

    assert proxied_shard.depth("group") == 1


async def test_failure_16_a_settlement_whose_reply_was_lost_has_one_effect(
    proxied_shard: Shard, proxy: Proxy
):
    for name, end in {
        "acked": Settlement.ack,
        "retried": lambda lease: Settlement.retry(lease, 0, "boom"),
        "released": Settlement.release,
        "dead": lambda lease: Settlement.dead(lease, "why"),
        "halted": lambda lease: Settlement.halt(lease, "why"),
    }.items():
        with proxied_shard.row(name):
            await proxied_shard.publish("group", b"1", b"2", b"3")
            lease = await proxied_shard.claim()
            proxy.lose_reply()

            with pytest.raises(OutcomeUnknown):
                await proxied_shard.transport.settle(end(lease))

            assert stat(proxied_shard, name) == 1
            assert proxied_shard.depth("group") == (2 if name in ("acked", "dead") else 3)


async def test_failure_10_a_turn_whose_reply_was_lost_is_not_repeated_and_can_be_recovered(
    proxied_shard: Shard, proxy: Proxy
):
    await proxied_shard.publish_many(
        [("a", b"1", 0), ("a", b"2", 0), ("b", b"1", 0), ("c", b"1", 0)]
    )
    known = await proxied_shard.claim()
    for attempt in (
        proxied_shard.turn(Settlement.ack(known), want=2),
        proxied_shard.transport.claim("worker", ONE_HOUR),
    ):
        proxy.commands.clear()
        proxy.lose_reply()
        with pytest.raises(ServerUnavailable):
            await attempt
        assert proxy.commands.count("EVALSHA") == 1

    # The recovery's own reply is lost, too.
    proxy.lose_reply()
    await proxied_shard.transport.recover("worker", known.token)

    leases = await proxied_shard.claim_all()
    assert {(lease.group, lease.payload, lease.deliveries) for lease in leases} == {
        ("a", b"2", 1),
        ("b", b"1", 1),
        ("c", b"1", 1),
    }


async def test_a_wait_whose_reply_was_lost_is_an_error_and_the_next_one_works(
    proxied_shard: Shard, proxy: Proxy
):
    proxy.lose_reply(command="BLPOP")

    with pytest.raises(ServerUnavailable):
        await proxied_shard.transport.wait_for_hint(0.01)

    assert await proxied_shard.transport.wait_for_hint(0.01) is False


# What an operator asks for -------------------------------------------------------------------


async def asked_for(shard: Shard, name: str) -> calls.ScriptCall[Any]:
    """Prepare what an operator wants to change; return the call that does."""
    if name == "cancel":
        return calls.cancel(shard.prefix, *await send(shard, scheduled("group")))
    first, _ = await shard.publish("group", b"1", b"2")
    if name == "release":
        await shard.claim()
    if name == "resume":
        await shard.perform(calls.pause, "group", "why")
    more = {"pause": ["why"], "skip": [first]}.get(name, [])
    return getattr(calls, name)(shard.prefix, "group", *more)


async def test_an_operators_repeated_call_has_one_effect_and_says_what_it_did(shard: Shard):
    for name in ("pause", "resume", "skip", "release", "cancel"):
        with shard.row(name):
            call = await asked_for(shard, name)
            assert call.repeatable
            done = await shard.transport.perform(call)
            assert done in (True, "ok")
            # The name of an operation is soon forgotten.
            forgotten = shard.redis.pttl(f"{shard.prefix}:publisher:{call.arguments[-1]}")
            assert 0 < forgotten <= 600_000
            before = shard.dump()

            for _ in range(2):
                assert await shard.transport.perform(call) == done
                assert shard.dump() == before

            # Another call is another operation: there is nothing left to do.
            another = replace(call, arguments=[*call.arguments[:-1], new_id()])
            assert await shard.transport.perform(another) in (False, "moved", "not scheduled")


async def test_a_repeated_release_does_not_end_the_lease_that_was_given_in_between(shard: Shard):
    call = await asked_for(shard, "release")
    await shard.transport.perform(call)
    lease = await shard.claim()

    await shard.transport.perform(call)

    assert await shard.transport.ack(lease) == 1
