"""Tests that a call takes effect only once when its request or reply is lost."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.identifiers import new_id
from groupqueue.exceptions import OutcomeUnknown, ServerUnavailable
from groupqueue.transport.base import RETRY_DELAYS_SECONDS
from support.proxy import Proxy
from tests.transport.envelopes import scheduled, send, stat
from tests.transport.shards import ONE_HOUR, Shard

pytestmark = pytest.mark.slow

TRIES = len(RETRY_DELAYS_SECONDS) + 1


# Publishing ------------------------------------------------------------------------------


@pytest.mark.failure_mode(row=16)
async def test_retried_publish_is_stored_once(proxied_shard: Shard, proxy: Proxy):
    proxy.lose_reply()
    proxy.lose_request()
    proxy.lose_reply()

    [message_id] = await proxied_shard.publish("group", b"once")

    assert proxy.commands.count("EVALSHA") == 4
    [element] = proxied_shard.redis.lrange(proxied_shard.keys.fifo("group"), 0, -1)
    assert element[:32].decode() == message_id
    assert proxied_shard.redis.hgetall(proxied_shard.named("backlog")) == {b"0": b"1"}


async def test_publish_reports_unknown_outcome_if_all_replies_are_lost(
    proxied_shard: Shard, proxy: Proxy
):
    proxy.lose_reply(times=TRIES)

    with pytest.raises(ServerUnavailable, match="not known whether the messages were stored"):
        await proxied_shard.publish("group", b"once")

    assert proxy.commands.count("EVALSHA") == TRIES
    assert proxied_shard.depth("group") == 1


async def test_original_publish_request_is_ignored_if_it_arrives_after_the_retry(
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


async def test_new_publish_is_not_mistaken_for_a_retry_of_a_lost_request(
    proxied_shard: Shard, proxy: Proxy
):
    await proxied_shard.publish("group", b"before")
    proxy.hold_request()
    proxy.lose_request(times=TRIES - 1)
    with pytest.raises(ServerUnavailable):
        await proxied_shard.publish("group", b"unanswered")

    await proxied_shard.publish("group", b"after")
    proxy.deliver_held()

    # The delayed request is stored as well: neither is treated as a retry of the other.
    bodies = proxied_shard.redis.lrange(proxied_shard.keys.fifo("group"), 0, -1)
    assert [body[58:] for body in bodies] == [b"before", b"after", b"unanswered"]


# Claiming and settling -------------------------------------------------------------------


@pytest.mark.failure_mode(row=9)
async def test_retried_ack_removes_one_message(proxied_shard: Shard, proxy: Proxy):
    await proxied_shard.publish("group", b"1", b"2", b"3")
    lease = await proxied_shard.claim()
    proxy.lose_request()
    assert await proxied_shard.transport.renew([lease], ONE_HOUR) == []
    proxy.lose_request()
    assert await proxied_shard.transport.ack(lease) == 2

    lease = await proxied_shard.claim()
    proxy.lose_reply()
    # The retry cannot distinguish a successful first attempt from a lost lease.
    with pytest.raises(OutcomeUnknown):
        await proxied_shard.transport.ack(lease)

    assert proxied_shard.depth("group") == 1


@pytest.mark.failure_mode(row=16)
async def test_retried_settlement_is_applied_once(proxied_shard: Shard, proxy: Proxy):
    for name, make_settlement in {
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
                await proxied_shard.transport.settle(make_settlement(lease))

            assert stat(proxied_shard, name) == 1
            assert proxied_shard.depth("group") == (2 if name in ("acked", "dead") else 3)


@pytest.mark.failure_mode(row=10)
async def test_leases_can_be_recovered_after_a_fetch_reply_is_lost(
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


async def test_waiting_for_a_wakeup_signal_works_again_after_a_lost_reply(
    proxied_shard: Shard, proxy: Proxy
):
    proxy.lose_reply(command="BLPOP")

    with pytest.raises(ServerUnavailable):
        await proxied_shard.transport.wait_for_wakeup(0.01)

    assert await proxied_shard.transport.wait_for_wakeup(0.01) is False


# Operator actions -------------------------------------------------------------------


async def prepare_action(shard: Shard, name: str) -> calls.ScriptCall[Any]:
    """Set up the state for an operator action and return its call."""
    if name == "cancel":
        return calls.scheduling.cancel(shard.prefix, *await send(shard, scheduled("group")))
    first, _ = await shard.publish("group", b"1", b"2")
    if name == "release":
        await shard.claim()
    if name == "resume":
        await shard.perform(calls.operations.pause, "group", "why")
    extra_args = {"pause": ["why"], "skip": [first]}.get(name, [])
    module = calls.dead_letters if name == "skip" else calls.operations
    return getattr(module, name)(shard.prefix, "group", *extra_args)


async def test_operator_actions_are_idempotent(shard: Shard):
    for name in ("pause", "resume", "skip", "release", "cancel"):
        with shard.row(name):
            call = await prepare_action(shard, name)
            assert call.repeatable
            result = await shard.transport.perform(call)
            assert result in (True, "ok")
            # The record of the operation id expires.
            ttl_ms = shard.redis.pttl(f"{shard.prefix}:publisher:{call.arguments[-1]}")
            assert 0 < ttl_ms <= 600_000
            before = shard.dump()

            for _ in range(2):
                assert await shard.transport.perform(call) == result
                assert shard.dump() == before

            # A call with a new operation id is not treated as a retry, and has nothing to change.
            another = replace(call, arguments=[*call.arguments[:-1], new_id()])
            assert await shard.transport.perform(another) in (False, "moved", "not scheduled")


async def test_retried_release_does_not_end_newer_lease(shard: Shard):
    call = await prepare_action(shard, "release")
    await shard.transport.perform(call)
    lease = await shard.claim()

    await shard.transport.perform(call)

    assert await shard.transport.ack(lease) == 1
