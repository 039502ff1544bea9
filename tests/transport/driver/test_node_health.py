"""Tests that an unavailable node or replica causes only one timeout and affects no other node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis

from groupqueue import Outgoing, apublish_many, publish_many
from groupqueue.core import calls
from groupqueue.exceptions import NotConfirmed, ServerUnavailable
from groupqueue.transport import base, connections
from groupqueue.transport.base import raw_envelope
from groupqueue.transport.deadlines import shared_waits
from groupqueue.transport.diagnostics import preflight
from groupqueue.transport.driver import client_cloning, node_health, write_confirmation
from groupqueue.transport.driver.cluster_routing import PrimarySearch
from groupqueue.transport.driver.url_parsing import cluster_from_url
from support.clusters import HOST, Cluster, running_cluster, send_command
from support.sentinel import NAME, sentinel
from support.servers import (
    DEADLINE_SECONDS,
    Server,
    available_kinds,
    free_port,
    start_server,
    wait_until,
)
from tests.transport.driver.node_faults import call_async, count_waits, frozen, rejecting_writes

Connect = Callable[..., Any]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with two primaries and no replicas."""
    directory = tmp_path_factory.mktemp("cluster")
    with running_cluster(available_kinds()[0], directory, primaries=2) as cluster:
        yield cluster


@pytest.fixture(params=["sync", "async"])
async def connect(request: pytest.FixtureRequest, settings: Any) -> AsyncIterator[Connect]:
    """Configure the default queue and return its transport."""

    def configure(connection: object, **options: Any) -> Any:
        settings.GROUPQUEUE = {"default": {"CONNECTION": connection, **options}}
        is_sync = request.param == "sync"
        return connections.get_transport() if is_sync else connections.get_async_transport()

    yield configure
    await connections.aclose()


def shards_on(cluster: Cluster, node: Server) -> list[str]:
    """Return the prefixes of several shards on a node."""
    prefixes = (f"gq:{{health:{shard}}}" for shard in range(8))
    return [prefix for prefix in prefixes if cluster.get_primary(prefix) is node]


async def send(transport: Any, prefix: str = "") -> None:
    """Publish one message."""
    await call_async(transport.publish_envelopes, [raw_envelope("group", b"1", 0)], prefix=prefix)


async def send_eventually(transport: Any, prefix: str = "") -> None:
    """Publish a message, retrying until the call succeeds."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while True:
            try:
                return await send(transport, prefix)
            except ServerUnavailable:
                await asyncio.sleep(0.01)


def record_attempts(transport: Any) -> list[object]:
    """Return a list that records every call attempt."""
    attempts, attempt = [], transport._attempt
    transport._attempt = lambda call: (attempts.append(call), attempt(call))[1]
    return attempts


@pytest.mark.long
async def test_calls_stop_waiting_for_a_failing_node_until_it_recovers(
    cluster: Cluster, connect: Connect
):
    (first, *others), (healthy, *_) = (shards_on(cluster, node) for node in cluster.nodes)
    transport = connect(cluster.url, FAILOVER_TIMEOUT=0.2)
    attempts = record_attempts(transport)

    with rejecting_writes(cluster.nodes[0]):
        with pytest.raises(ServerUnavailable):
            await send(transport, first)
        await send(transport, healthy)
        attempts.clear()
        for prefix in others:
            with pytest.raises(ServerUnavailable, match="nothing was stored"):
                await send(transport, prefix)
        # A failed call is always retried once, without a pause.
        assert len(attempts) == 2 * len(others) > 0

    await send(transport, first)
    assert not transport._health.outages


async def test_transports_using_the_same_sentinel_share_one_failover_timeout(
    spare_server: Server, connect: Connect, tmp_path: Path
):
    with sentinel(spare_server, tmp_path / "sentinel") as port:
        transport = connect(
            lambda: redis.Sentinel([(HOST, port)]).master_for(NAME), FAILOVER_TIMEOUT=0.1
        )
        attempts, other = record_attempts(transport), connections.new_transport("default")
        with rejecting_writes(spare_server):
            for publisher in (other, transport):
                with pytest.raises(ServerUnavailable):
                    await send(publisher)
        other.close()

        assert len(attempts) == 2
        await send(transport)


def test_failover_wait_time_counts_overlapping_waits_once_and_ignores_old_outages(
    monkeypatch: pytest.MonkeyPatch,
):
    nodes, now = node_health.Health(), 10
    monkeypatch.setattr(node_health, "time", SimpleNamespace(monotonic=lambda: now))
    nodes.record_wait(None, since=0)
    now = 12
    assert nodes.record_wait(None, since=5).waited_seconds == 12
    now = 100
    assert nodes.record_wait(None, since=99).waited_seconds == 13
    now = 1000
    assert nodes.record_wait(None, since=999).waited_seconds == 1


async def test_outbox_calls_are_retried_only_once_when_server_is_down(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(base, "RETRY_DELAYS_SECONDS", (0.0, 0.02, 0.02))
    monkeypatch.setattr(base, "BRIEF_OUTAGE_SECONDS", 0.03)
    transport = connect(f"redis://{HOST}:{free_port()}")
    attempts = record_attempts(transport)

    for shard in range(2):
        attempts.clear()
        with pytest.raises(ServerUnavailable):
            await call_async(transport.perform, calls.publish.relay(f"gq:{{health:{shard}}}"))

    assert len(attempts) == 2


async def test_calls_to_all_shards_on_a_server_fail_immediately_after_it_times_out(
    spare_server: Server, connect: Connect, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(client_cloning, "SOCKET_TIMEOUT_SECONDS", 0.2)
    transport = connect(spare_server.url)

    with frozen(spare_server):
        for shard, message in enumerate(["Timeout", "not responding", "not responding"]):
            with pytest.raises(ServerUnavailable, match=message):
                await call_async(transport.perform, calls.publish.relay(f"gq:{{health:{shard}}}"))

    wait_until(lambda: not transport._health.is_frozen(None), "the probe to notice the recovery")


@pytest.mark.long
async def test_unresponsive_node_is_skipped_until_it_recovers(cluster: Cluster, connect: Connect):
    affected, (healthy, *_) = (shards_on(cluster, node) for node in cluster.nodes)
    transport = connect(cluster.url, FAILOVER_TIMEOUT=0.01)
    await send(transport, healthy)

    with frozen(cluster.nodes[0]):
        with pytest.raises(ServerUnavailable, match="did not respond within"):
            await connections.get_async_transport().perform_within(
                calls.publish.relay(affected[0]), 0.05
            )
        for prefix in affected:
            with pytest.raises(ServerUnavailable, match="not responding; nothing was stored"):
                await send(transport, prefix)
        await send(transport, healthy)

    await send_eventually(transport, affected[0])


@pytest.mark.long
async def test_first_call_succeeds_despite_unresponsive_seed_node(
    cluster: Cluster, connect: Connect, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(client_cloning, "SOCKET_TIMEOUT_SECONDS", DEADLINE_SECONDS)
    monkeypatch.setattr(
        "groupqueue.transport.driver.cluster_routing.SEARCH_TIMEOUT_SECONDS", DEADLINE_SECONDS / 2
    )
    seed, other = cluster.nodes
    prefix = shards_on(cluster, other)[0]
    transport = connect(f"{cluster.url},{HOST}:{other.port}")
    # The healthy node is listed repeatedly, as a slow machine may miss the discovery timeout.
    transport.cluster.discovery_order = lambda: [(HOST, seed.port), *[(HOST, other.port)] * 100]

    with frozen(seed):
        assert await call_async(transport.perform, calls.publish.relay(prefix))


def test_discovery_tries_short_timeout_before_normal_timeout():
    search = PrimarySearch(
        cluster_from_url("redis+cluster://a,b", "URL"), "gq:{a:0}", lambda _: False
    )
    timeouts = []
    for address, is_quick in search:
        timeouts.append("short" if is_quick else "normal")
        with search.track_query(address):
            raise redis.TimeoutError

    assert (timeouts[0], timeouts[-1]) == ("short", "normal")


@pytest.mark.long
async def test_cluster_redirect_works_with_unknown_endpoint_but_fails_if_hostname_is_missing(
    cluster: Cluster, connect: Connect
):
    def prefer(endpoint_type: str) -> None:
        for node in cluster.nodes:
            send_command(node, "CONFIG", "SET", "cluster-preferred-endpoint-type", endpoint_type)

    prefix = shards_on(cluster, cluster.nodes[1])[0]
    transport = connect(cluster.url, FAILOVER_TIMEOUT=0.01)
    transport.cluster._primaries[prefix] = (HOST, cluster.nodes[0].port)  # Provokes MOVED.
    try:
        prefer("hostname")
        with pytest.raises(
            ServerUnavailable, match=r"cluster-announce-hostname.*nothing was stored"
        ):
            await send(transport, prefix)
        prefer("unknown-endpoint")  # This endpoint type refers to the queried host.
        await send(transport, prefix)
    finally:
        prefer("ip")


@pytest.mark.long
async def test_wait_for_missing_replicas_times_out_only_once_per_node(
    cluster: Cluster, connect: Connect, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(write_confirmation, "WAIT_MS", 1)
    transport = connect(cluster.url, CONFIRM=1)
    for node in cluster.nodes:
        send_command(node, "FLUSHALL")
        send_command(node, "SCRIPT", "FLUSH")
        count_waits(node)

    with shared_waits():
        for node in cluster.nodes:
            for prefix in shards_on(cluster, node):
                with pytest.raises(NotConfirmed):
                    await send(transport, prefix)
                assert send_command(node, "LLEN", f"{prefix}:q:group") == 1
            assert count_waits(node) == 1
        with pytest.raises(NotConfirmed, match="within 1 ms"):
            await call_async(transport.perform, replace(calls.publish.relay(prefix), replicas=1))
    with pytest.raises(NotConfirmed, match="within 1 ms"):
        await send(transport, prefix)


def test_syncing_replica_does_not_count_as_confirmation(
    own_server: Server, settings: Any, tmp_path: Path
):
    settings.GROUPQUEUE = {"default": {"CONNECTION": own_server.url, "CONFIRM": 1}}
    send_command(
        own_server, "CONFIG", "SET", "repl-diskless-sync", "yes", "repl-diskless-sync-delay", 3600
    )
    options = ("--replicaof", HOST, str(own_server.port))
    replica = start_server(own_server.kind, tmp_path / "replica", extra_args=options)
    try:
        wait_until(lambda: b"connected_slaves:1" in send_command(own_server, "INFO"), "the replica")
        findings = preflight.check_transport(connections.get_transport())
    finally:
        replica.kill()

    assert "few-replicas" in [finding.id for finding in findings]


@pytest.mark.usefixtures("default_client")
@pytest.mark.parametrize("publish", [publish_many, apublish_many])
async def test_publish_many_waits_only_once_for_missing_replicas(
    publish: Any, default_server: Server, settings: Any, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(write_confirmation, "WAIT_MS", 1)
    settings.GROUPQUEUE = {"default": {"CONNECTION": default_server.url, "CONFIRM": 1, "SHARDS": 4}}
    count_waits(default_server)

    with pytest.raises(NotConfirmed) as error:
        await call_async(
            publish, [Outgoing("topic", 1, group=f"group-{number}") for number in range(16)]
        )

    assert len(error.value.ids) == 16
    assert count_waits(default_server) == 1
