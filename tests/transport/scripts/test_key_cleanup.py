"""Does a drained queue leave nothing behind but a fixed few keys, whatever it went through?"""

from __future__ import annotations

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from tests.transport import lua_files
from tests.transport.envelopes import PERMANENT_KEYS, leftover_keys, set_due
from tests.transport.operations import OPERATIONS
from tests.transport.shards import Shard


async def drain(shard: Shard) -> int:
    """Ack all that is due; return how much it was."""
    acked, ends = 0, list[Settlement]()
    while leases := (await shard.turn(*ends, want=400)).leases:
        acked += len(leases)
        ends = [Settlement.ack(lease) for lease in leases]
    return acked


async def test_failure_38_a_thousand_groups_of_all_tiers_leave_only_the_fixed_few(shard: Shard):
    await shard.publish_many([(f"group-{n % 1000}", b"1", n % 5) for n in range(2000)])

    assert await drain(shard) == 2000

    assert leftover_keys(shard) == set()
    assert PERMANENT_KEYS - {"wake"} <= shard.names()
    assert len(shard.names()) <= 8
    assert {int(left) for left in shard.redis.hvals(shard.named("backlog"))} == {0}


async def test_failure_38_whatever_was_done_to_a_drained_queue_only_the_fixed_few_stay(
    shard: Shard,
):
    for prepare in OPERATIONS.values():
        operation = await prepare(shard)
        await operation(shard)
    assert len(shard.names()) > 50

    await end_what_operators_asked_for(shard)
    rounds = 0
    while groups_of(shard) or scheduled_of(shard):
        come_due(shard)
        await drain(shard)
        rounds += 1
        assert rounds < 20, f"these never drain: {groups_of(shard)}, {scheduled_of(shard)}"
    for entry, _ in shard.redis.xrange(shard.named("dead")):
        await shard.perform(calls.drop, [entry.decode()])

    shard.redis.delete(shard.named("relayed:db"))  # It goes with the rows of its database.
    staying = {name for name in shard.names() if shard.redis.pttl(shard.named(name)) == -1}
    assert staying <= PERMANENT_KEYS | {"meta", "dead", "log", "jobs", "layout"}
    assert shard.redis.xlen(shard.named("dead")) == 0
    assert {int(left) for left in shard.redis.hvals(shard.named("backlog"))} == {0}


async def end_what_operators_asked_for(shard: Shard) -> None:
    """Resume, start and lift all that is held, and let the worker depart."""
    await shard.perform(calls.start)
    for group in shard.redis.hkeys(shard.named("paused")):
        await shard.perform(calls.resume, group.decode() or "group")
    for group in shard.redis.hkeys(shard.named("rates")):
        await shard.perform(calls.rate, group.decode(), "")
    await shard.perform(calls.depart, "worker")


def groups_of(shard: Shard) -> list[bytes]:
    """Return the groups that stand in any tier."""
    return [
        group for tier in range(5) for group in shard.redis.zrange(shard.keys.ready(tier), 0, -1)
    ]


def scheduled_of(shard: Shard) -> list[str]:
    """Return the ids of what is scheduled."""
    return [one.decode() for one in shard.redis.zrange(shard.named("scheduled"), 0, -1)]


def come_due(shard: Shard) -> None:
    """Do what time would: leases run out, waits end, moments come."""
    set_due(shard, *scheduled_of(shard))
    for kind in ("lock", "tat"):
        if keys := shard.redis.keys(shard.named(f"{kind}:*")):
            shard.redis.delete(*keys)
    for tier in range(5):
        if groups := shard.redis.zrange(shard.keys.ready(tier), 0, -1):
            shard.redis.zadd(shard.keys.ready(tier), dict.fromkeys(groups, 1))


async def test_dead_letters_are_all_that_stays_of_messages_set_aside(shard: Shard):
    ids = await shard.publish("group", *[b"%d" % number for number in range(6)])
    for number in range(3):
        await shard.transport.nack(await shard.claim(), error="boom")
        await shard.transport.settle(Settlement.dead(await shard.claim(), f"reason {number}"))
    await shard.claim()
    shard.expire_lease("group")
    for identifier in ids[3:]:
        await shard.perform(calls.skip, "group", identifier)

    assert leftover_keys(shard) == {"dead"}
    assert shard.redis.xlen(shard.named("dead")) == 6


async def test_what_operators_and_workers_say_is_kept_until_they_take_it_back(shard: Shard):
    await shard.perform(calls.pause, "group", "why")
    assert leftover_keys(shard) == {"paused"}
    await shard.perform(calls.resume, "group")
    assert leftover_keys(shard) == set()

    await shard.perform(calls.heartbeat, "worker", {"pid": 7}, kept_ms=60_000)
    await shard.perform(calls.depart, "worker")
    assert leftover_keys(shard) == {"meta"}


async def test_failure_39_figures_have_a_field_per_word_and_two_days_of_minutes(shard: Shard):
    for prepare in OPERATIONS.values():
        operation = await prepare(shard)
        await operation(shard)

    minutes = [name for name in shard.names() if name.startswith("stats:")]
    assert minutes
    for name in ("stats", *minutes):
        fields = {field.decode() for field in shard.redis.hkeys(shard.named(name))}
        assert fields <= lua_files.counters()
    for name in minutes:
        assert 47 * 3600 < shard.redis.ttl(shard.named(name)) <= 48 * 3600
