"""Tests that each operation takes one round trip, and that scripts are sent only once."""

from __future__ import annotations

import pytest

from groupqueue.transport import scripts
from support.proxy import Proxy
from tests.transport.operations import OPERATIONS
from tests.transport.shards import ONE_HOUR, Shard
from tests.transport.table_cases import collect_failures

pytestmark = pytest.mark.slow


async def test_every_operation_sends_exactly_one_command(proxied_shard: Shard, proxy: Proxy):
    with collect_failures() as row:
        for name, prepare in OPERATIONS.items():
            with row(name):
                proxied_shard.redis.flushdb()
                operation = await prepare(proxied_shard)
                proxy.commands.clear()
                proxied_shard.redis.config_resetstat()

                await operation(proxied_shard)

                assert proxy.commands == ["EVALSHA"]
                statistics = proxied_shard.redis.info("commandstats")
                assert statistics["cmdstat_evalsha"]["calls"] == 1
                assert "cmdstat_eval" not in statistics


async def test_source_of_uncached_script_is_sent_only_once(proxied_shard: Shard, proxy: Proxy):
    proxied_shard.redis.script_flush()

    await proxied_shard.publish("group")
    await proxied_shard.publish("group")

    assert proxy.commands == ["EVALSHA", "EVAL", "EVALSHA"]


@pytest.mark.long
@pytest.mark.failure_mode(row=22)
async def test_operations_survive_script_flush(real_shard: Shard):
    with collect_failures() as row:
        for name, prepare in OPERATIONS.items():
            with row(name):
                real_shard.redis.flushdb()
                operation = await prepare(real_shard)
                real_shard.redis.script_flush()

                await operation(real_shard)

                shas = [scripts.load(script).sha for script in scripts.names()]
                assert sum(real_shard.redis.script_exists(*shas)) == 1


async def test_order_holds_while_scripts_are_flushed_between_calls(shard: Shard):
    handled = []
    for number in range(5):
        await shard.publish("group", b"%d" % number)
        shard.redis.script_flush()
    while lease := await shard.transport.claim("worker", 30):
        shard.redis.script_flush()
        await shard.transport.ack(lease)
        handled.append(int(lease.payload))

    assert handled == list(range(5))


async def test_renew_and_recover_split_many_leases_across_several_calls(
    proxied_shard: Shard, proxy: Proxy
):
    shard, leases = proxied_shard, []
    await shard.publish_many([(f"group-{number}", b"1", 0) for number in range(1200)])
    while claimed := (await shard.turn(want=400)).leases:
        leases += claimed
    acked = [leases[0], leases[-1]]
    for lease in acked:
        await shard.transport.ack(lease)

    proxy.commands.clear()
    assert await shard.transport.renew(leases, ONE_HOUR) == acked
    assert proxy.commands.count("EVALSHA") > 1

    proxy.commands.clear()
    assert await shard.transport.recover("worker", 0) == 1198
    assert proxy.commands.count("EVALSHA") > 1
