"""Tests that the tables and the ACL rule in lua/README.md match the scripts."""

from __future__ import annotations

import re
from contextlib import closing

from groupqueue import RedisTransport
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.core.operations.resharding import Resharding
from groupqueue.core.shard_router import Shards
from tests.shards.conftest import group_in_shard
from tests.transport import lua_files
from tests.transport.envelopes import scheduled, send
from tests.transport.operations import OPERATIONS
from tests.transport.shards import Shard

KEY_ROWS = {row[0].strip("`"): row[1] for row in lua_files.table("Keys")}


def test_key_table_matches_scripts():
    listed = {re.sub(r"<.*", "", name) for name in KEY_ROWS}

    assert listed == lua_files.keys_in_code()


def test_script_table_matches_headers():
    rows = {row[0].strip("`"): row[1] for row in lua_files.table("Scripts")}

    assert rows == {name: lua_files.header(name).flags for name in lua_files.script_names()}


def test_acl_rule_matches_commands():
    sent = {f"+{command.lower()}" for command in lua_files.commands()}

    assert set(lua_files.permissions()) == sent | {"+eval", "+evalsha", "+blpop", "+info", "+ping"}


def find_entry(name: str) -> str:
    """Return the entry in the key table that matches a real key."""
    for listed in KEY_ROWS:
        pattern = re.escape(listed).replace("<tier>", "[0-4]").replace("<minute>", r"\d+")
        if re.fullmatch(re.sub(r"<\w+>", ".+", pattern), name, re.DOTALL):
            return listed
    raise AssertionError(f"{name} is not in the table")


def test_key_table_lists_all_counters():
    [row] = [row for row in lua_files.table("Keys") if row[0] == "`stats`"]

    assert set(re.findall(r"\w+", row[2].partition(":")[2])) == lua_files.counters()


async def create_durable_keys(shard: Shard) -> None:
    for group, rest in (("restored", ""), ("restoring", "wait")):
        kept = calls.durable.KeptEnvelope(Envelope(new_id(), group, 0, b"1"), 1, 0, 0, b"")
        await shard.transport.perform(
            calls.durable.restore(
                shard.prefix,
                calls.durable.Marker(),
                "db",
                [kept],
                arrival="fair",
                rest=rest,
                controls=calls.durable.Controls("db", "a" * 24, 0, {b"Pother": "paused 1 "}),
            )
        )
    [lease] = (await shard.transport.fetch("w", [], 1, visibility=30)).leases
    await shard.transport.settle(Settlement.ack(lease))
    shard.redis.hset(shard.named("meta"), "mirrored", "1")
    await shard.transport.perform(calls.operations.resume(shard.prefix, "other"))


async def create_uncommon_keys(shard: Shard) -> None:
    await create_streak_keys(shard)
    await shard.publish("hanging")
    for _ in range(2):
        [lease] = (await shard.transport.fetch("w", [], 1, visibility=30)).leases
        await shard.transport.settle(Settlement.retry(lease, 0)._replace(note="slow"))
    await shard.publish_many([("many", b"1", 0)] * 200)
    options = EnvelopeOptions(dedup_key="key", dedup_ms=60_000)
    twice = [Envelope(new_id(), "linked", 0, b"1", options, needs_link=True) for _ in range(2)]
    await shard.transport.publish_envelopes(twice)


async def create_streak_keys(shard: Shard) -> None:
    """Let a message supersede one that has failed, and then expire."""
    shard.redis.flushdb()
    await shard.publish_many([("group", b"1", 0)] * 2)
    [lease] = (await shard.transport.fetch("w", [], 1, visibility=30)).leases
    await shard.transport.settle(Settlement.retry(lease, 0, "E").with_details("t"))
    [lease] = (await shard.transport.fetch("w", [], 1, visibility=30)).leases
    element = shard.redis.lindex(shard.named("q:group"), 1)
    survivor = calls.worker.Survivor(lease._replace(id=element[:32].decode()), 1, 0)
    await shard.transport.perform(calls.worker.supersede(shard.prefix, [survivor]))
    await shard.transport.settle(Settlement.release(survivor.lease))
    shard.redis.lset(shard.named("q:group"), 0, element[:45] + element[32:45] + element[58:])
    await shard.transport.fetch("w", [], 1, visibility=30)


async def test_key_types_match_server(sync_shard: Shard):
    shard = sync_shard
    key_types: dict[str, str] = {}

    def record_key_types() -> None:
        keys = shard.redis.keys("*")
        with shard.redis.pipeline(transaction=False) as pipeline:
            for key in keys:
                pipeline.type(key)
            kinds = pipeline.execute()
        for key, kind in zip(keys, kinds, strict=True):
            name = key.decode(errors="surrogateescape").partition("}:")[2]
            key_types[find_entry(name)] = kind.decode()

    for prepare in OPERATIONS.values():
        shard.redis.flushdb()
        operation = await prepare(shard)
        record_key_types()
        await operation(shard)
        record_key_types()
    await create_uncommon_keys(shard)
    record_key_types()
    shard.redis.flushdb()
    await shard.publish("group")
    [lease] = (await shard.transport.fetch("w", [], 1, visibility=30)).leases
    await shard.transport.settle(Settlement.snooze(lease, 0))
    shard.redis.zincrby(shard.named("snoozed"), -3_600_000, lease.id + lease.group)
    await shard.transport.perform(
        calls.worker.heartbeat(shard.prefix, "w", {"pid": 1}, retention_ms=60_000)
    )
    [lease] = (await shard.transport.fetch("w", [], 1, visibility=30)).leases
    await shard.transport.settle(Settlement.release(lease)._replace(note="quarantine"))
    [lease] = (await shard.transport.fetch("w", [], 1, visibility=30)).leases
    await shard.transport.settle(Settlement.unhandled(lease, 0, "gone"))
    record_key_types()
    [lease] = (await shard.transport.fetch("w", [], 1, visibility=30)).leases
    await shard.transport.settle(Settlement.retry(lease, 0, is_outage=True).with_details("t"))
    await shard.transport.perform(calls.operations.stop(shard.prefix, "why"))
    await shard.transport.perform(calls.operations.start(shard.prefix))
    record_key_types()
    [lease] = (await shard.transport.fetch("w", [], 1, visibility=30)).leases
    await shard.transport.settle(Settlement.halt(lease, "why"))
    await shard.transport.perform(
        calls.worker.heartbeat(shard.prefix, "w", {"pid": 1}, retention_ms=60_000, report=(0, "{}"))
    )
    await shard.transport.perform(calls.worker.unregister(shard.prefix, "w", is_lost=True))
    shard.redis.incrby(shard.named("fence"), 3_600_000_000)  # the clock goes back by an hour
    await shard.turn(visibility=30)
    record_key_types()
    shard.redis.flushdb()
    await create_durable_keys(shard)
    record_key_types()
    shard.redis.flushdb()
    await send(shard, scheduled(group_in_shard(1, 2)))

    def perform(call: calls.ScriptCall[object]) -> object:
        record_key_types()
        return transport.perform(call)

    queue = shard.prefix.removeprefix("gq:{").removesuffix(":0}")
    with closing(RedisTransport(shard.redis, shard.prefix)) as transport:
        calls.run_flow(Resharding(Shards(queue), 2, print).flow(), perform, print)

    assert key_types == KEY_ROWS
