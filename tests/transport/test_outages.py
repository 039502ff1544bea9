"""Tests for server outages, rejected connections and recovery."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from pathlib import Path
from typing import Any

import pytest
import redis

from groupqueue.exceptions import ServerRefused, ServerUnavailable
from support.proxy import Proxy
from support.servers import Kind, Server, available_kinds, free_port, start_server, wait_until
from tests.transport.conftest import MODES
from tests.transport.lua_files import permissions
from tests.transport.operations import OPERATIONS
from tests.transport.shards import ONE_HOUR, Shard, open_client, open_transport, row, until

both_modes = pytest.mark.parametrize("mode", MODES)


def count_blocked_clients(client: redis.Redis) -> int:
    return client.info("clients")["blocked_clients"]


@both_modes
@pytest.mark.usefixtures("instant_retries")
async def test_error_says_nothing_was_stored_if_server_is_unreachable(
    mode: str, queue_prefix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    def fail_lookup(*_: object, **__: object) -> Any:
        raise socket.gaierror(-2, "Name or service not known")

    for url in (
        f"redis://127.0.0.1:{free_port()}",
        f"unix://{tmp_path}/s",
        "redis://no-host.invalid",
    ):
        if "invalid" in url:
            monkeypatch.setattr(socket, "getaddrinfo", fail_lookup)
        async with open_transport(mode, url, queue_prefix) as transport:
            with row(url):
                with pytest.raises(ServerUnavailable, match=r"; nothing was stored$"):
                    await transport.publish("group", b"1")
                for call in (transport.claim("worker", 30), transport.wait_for_wakeup(1)):
                    with pytest.raises(ServerUnavailable):
                        await call


@both_modes
async def test_fail_fast_call_is_not_retried(
    mode: str, proxy: Proxy, queue_prefix: str, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(
        "groupqueue.transport.driver.client_cloning.FAIL_FAST_TIMEOUT_SECONDS", ONE_HOUR
    )
    async with open_transport(mode, proxy.url, queue_prefix, fail_fast=True) as transport:
        await transport.publish("group", b"1")
        proxy.commands.clear()
        proxy.lose_reply()

        with pytest.raises(ServerUnavailable):
            await transport.publish("group", b"2")

        assert proxy.commands.count("EVALSHA") == 1


@both_modes
async def test_call_on_a_silent_connection_times_out_and_later_calls_recover(
    mode: str, proxy: Proxy, queue_prefix: str, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("groupqueue.transport.driver.client_cloning.FAIL_FAST_TIMEOUT_SECONDS", 0.2)

    async def can_publish() -> bool:
        with contextlib.suppress(ServerUnavailable):
            return bool(await transport.publish("group", b"1"))
        return False

    async with open_transport(mode, proxy.url, queue_prefix, fail_fast=True) as transport:
        assert await until(can_publish)
        with proxy.silenced(), pytest.raises(ServerUnavailable, match=r"Timeout.*not known"):
            await transport.publish("group", b"2")

        assert await until(can_publish)


@both_modes
@pytest.mark.usefixtures("long_waits")
@pytest.mark.failure_mode(row=22)
async def test_transport_reconnects_after_server_restart(
    mode: str, spare_server: Server, raw_client: redis.Redis, queue_prefix: str
):
    async with open_transport(mode, spare_server.url, queue_prefix) as transport:
        await transport.publish("group", b"1")
        await transport.publish("group", b"2")
        lease = await transport.claim("worker", 3600)
        while await transport.wait_for_wakeup(0.001):
            pass
        wait = asyncio.create_task(transport.wait_for_wakeup(ONE_HOUR))
        await asyncio.to_thread(
            wait_until, lambda: count_blocked_clients(raw_client) == 1, "the client to block"
        )
        spare_server.kill()
        with pytest.raises(ServerUnavailable):
            await wait
        with pytest.raises(ServerUnavailable):
            await transport.claim("worker", 30)

        spare_server.start()

        # Messages and leases survive the restart, but the script cache doesn't.
        assert await transport.ack(lease) == 1
        assert await transport.wait_for_wakeup(2) is True
        next_lease = await transport.claim("worker", 3600)
        assert (next_lease.payload, next_lease.token > lease.token) == (b"2", True)

        # The transport also recovers when only its connections are killed.
        raw_client.client_kill_filter(_type="normal", skipme=True)
        assert await transport.renew([next_lease], 3600) == []
        raw_client.client_kill_filter(_type="normal", skipme=True)
        assert await transport.ack(next_lease) == 0


@both_modes
@pytest.mark.usefixtures("long_waits")
@pytest.mark.failure_mode(row=29)
async def test_connections_to_demoted_primary_are_closed(
    mode: str, spare_server: Server, raw_client: redis.Redis, server: Server, queue_prefix: str
):
    for name, attempt in {
        "publish": lambda transport: transport.publish("group", b"2"),
        "claim": lambda transport: transport.claim("worker", 30),
        "wait": lambda transport: transport.wait_for_wakeup(0.01),
    }.items():
        with row(name), Proxy(spare_server.port) as proxy, open_client(server.url) as new:
            async with open_transport(mode, proxy.url, queue_prefix) as transport:
                waits = [asyncio.create_task(transport.wait_for_wakeup(ONE_HOUR)) for _ in range(5)]
                await asyncio.to_thread(
                    wait_until,
                    lambda: count_blocked_clients(raw_client) == 5,
                    "five blocked clients",
                )
                raw_client.rpush(f"{queue_prefix}:wake", *["1"] * 5)
                await asyncio.gather(*waits)

                # New connections go to another server, while existing ones stay open.
                raw_client.replicaof("127.0.0.1", str(free_port()))
                proxy.redirect_to(server.port)
                with contextlib.suppress(ServerUnavailable):
                    await attempt(transport)

                await asyncio.to_thread(
                    wait_until,
                    lambda: len(raw_client.client_list(_type="normal")) == 1,
                    "the connections to the old primary to close",
                )
                await transport.publish("group", b"3")
                assert new.lindex(f"{queue_prefix}:q:group", -1).endswith(b"3")
            raw_client.replicaof("NO", "ONE")


@both_modes
@pytest.mark.usefixtures("instant_retries")
async def test_calls_to_a_replica_fail_until_it_becomes_the_primary(
    mode: str, spare_server: Server, raw_client: redis.Redis, queue_prefix: str
):
    raw_client.replicaof("127.0.0.1", str(free_port()))
    async with open_transport(mode, spare_server.url, queue_prefix) as transport:
        for call in (transport.publish("group", b"1"), transport.claim("worker", 30)):
            with pytest.raises(ServerUnavailable):
                await call

        raw_client.replicaof("NO", "ONE")

        await transport.publish("group", b"1")
        assert (await transport.claim("worker", 30)).payload == b"1"


async def test_call_raises_server_unavailable_while_server_is_busy_with_a_script(
    spare_shard: Shard, spare_server: Server
):
    def run_forever() -> str:
        """Run an endless script to keep the server busy. Return its error once it is killed."""
        with redis.Redis.from_url(spare_server.url, retry=None, socket_timeout=60) as client:
            with pytest.raises(redis.ResponseError) as killed:
                client.eval("while true do end", 0)
            return str(killed.value)

    async def is_busy() -> bool:
        try:
            await spare_shard.claim()
        except ServerUnavailable as error:
            return "BUSY" in str(error)
        return False

    spare_shard.redis.config_set("busy-reply-threshold", 1)
    endless = asyncio.create_task(asyncio.to_thread(run_forever))
    assert await until(is_busy)
    spare_shard.redis.script_kill()
    assert "killed" in await endless
    assert await spare_shard.claim() is None


@both_modes
async def test_auth_and_acl_errors_raise_server_refused(
    mode: str, spare_server: Server, raw_client: redis.Redis, queue_prefix: str
):
    for rules, password, pattern in (
        ("~* +@all", "wrong", "credentials"),
        ("~* +@all -evalsha", "right", "evalsha"),
        ("~other:* +@all", "right", "key"),
        ("~* +@all -zadd", "right", "zadd|command"),
    ):
        raw_client.execute_command("ACL", "SETUSER", "app", "reset", "on", ">right", *rules.split())
        url = spare_server.url.replace("redis://", f"redis://app:{password}@")
        async with open_transport(mode, url, queue_prefix) as transport:
            with row(rules), pytest.raises(ServerRefused, match=f"(?i){pattern}") as excinfo:
                await transport.publish("group", b"1")
            assert f"{password}@" not in str(excinfo.value)

    raw_client.config_set("requirepass", "secret")
    async with open_transport(mode, spare_server.url, queue_prefix) as transport:
        with pytest.raises(ServerRefused, match="credentials"):
            await transport.publish("group", b"1")


@pytest.mark.long
@pytest.mark.parametrize("kind", available_kinds())
async def test_documented_acl_allows_all_operations_on_cluster_node(
    kind: Kind, tmp_path_factory: pytest.TempPathFactory
):
    # The default cluster bus port, 10,000 higher, may be in use.
    bus = ["--cluster-enabled", "yes", "--cluster-port", str(free_port())]
    server = start_server(kind, tmp_path_factory.mktemp("cluster"), extra_args=bus)
    try:
        with open_client(server.url) as raw_client:
            raw_client.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
            await asyncio.to_thread(
                wait_until,
                lambda: "cluster_state:ok" in str(raw_client.execute_command("CLUSTER", "INFO")),
                "the cluster to be ready",
            )
            rules = ("on", ">pass", "~gq:*", "-@all", *permissions())
            raw_client.execute_command("ACL", "SETUSER", "app", *rules)
            prefix, url = "gq:{cluster:0}", server.url.replace("redis://", "redis://app:pass@")
            async with open_transport("sync", url, prefix) as transport:
                shard = Shard(transport, raw_client, prefix)
                for prepare in OPERATIONS.values():
                    operation = await prepare(shard)
                    await operation(shard)
                await transport.wait_for_wakeup(0.01)
            slots = {
                raw_client.execute_command("CLUSTER", "KEYSLOT", key)
                for key in raw_client.keys("*")
            }
            assert len(slots) == 1
    finally:
        server.stop()
