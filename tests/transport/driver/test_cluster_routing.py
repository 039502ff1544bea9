"""Tests for routing on a real cluster, including slot migration and failover."""

from __future__ import annotations

import asyncio
import dataclasses
import threading
import traceback
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import redis
import redis.asyncio
import valkey
import valkey.asyncio

from groupqueue import (
    AsyncRedisTransport,
    RedisTransport,
    apublish,
    conf,
    publish,
)
from groupqueue.common import key_prefix_for_tests
from groupqueue.core import calls
from groupqueue.exceptions import ConfigurationError, ServerRefused, ServerUnavailable
from groupqueue.transport import cleanup_after_tests, connections
from groupqueue.transport.base import raw_envelope
from groupqueue.transport.diagnostics import doctor, preflight
from groupqueue.transport.diagnostics.acl import COMMANDS
from groupqueue.transport.driver.url_parsing import cluster_from_url
from support.clusters import HOST, Cluster, running_cluster, send_command
from support.proxy import Proxy
from support.servers import Server, available_kinds, free_port, wait_until
from tests import tls
from tests.transport.driver.node_faults import call_async, on_retry
from tests.transport.shards import ONE_HOUR, row

TransportFactory = Callable[..., Any]
TRANSPORTS = (RedisTransport, AsyncRedisTransport)


@pytest.fixture(scope="module", params=available_kinds())
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """A cluster with two primaries."""
    with running_cluster(request.param, tmp_path_factory.mktemp("cluster"), primaries=2) as cluster:
        yield cluster


@pytest.fixture
async def open_transport(queue_prefix: str) -> AsyncIterator[TransportFactory]:
    """A factory for transports that start with an empty slot map."""
    transports: list[Any] = []

    def make(url: str, transport_class: type = RedisTransport, **options: Any) -> Any:
        options.setdefault("failover_timeout", 300)
        transports.append(transport_class(cluster_from_url(url, "URL"), queue_prefix, **options))
        return transports[-1]

    yield make
    for transport in transports:
        await call_async(transport.close)


@pytest.fixture(autouse=True)
def slow_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the fail-fast timeout, so that calls don't time out on a slow machine."""
    monkeypatch.setattr(
        "groupqueue.transport.driver.client_cloning.FAIL_FAST_TIMEOUT_SECONDS", ONE_HOUR
    )


def group_depth(cluster: Cluster, prefix: str) -> int:
    """Return the number of messages in `group` on the shard's primary."""
    return send_command(cluster.get_primary(prefix), "LLEN", f"{prefix}:q:group")


def claim(prefix: str) -> calls.ScriptCall[Any]:
    """Return a `claim` call, as an example of a call that cannot be retried safely."""
    return calls.worker.claim(prefix, "worker", visibility_ms=3_600_000)


def test_cluster_url_is_parsed_and_displayed_without_credentials(settings: Any):
    url = "rediss+cluster://app:p%2C,w@a.example:7000,[::1]:7001,b_2/0?ssl_ca_certs=/ca.pem"
    settings.GROUPQUEUE = {"default": {"CONNECTION": url}}

    assert connections.location("default") == "rediss+cluster://a.example:7000,[::1]:7001,b_2:6379"
    expected = {"username": "app", "password": "p,,w", "ssl_ca_certs": "/ca.pem"}
    assert expected.items() <= connections.get_transport().connection_options.items()


def test_invalid_url_is_rejected_without_leaking_password():
    for rest, reason in (
        (":sesame@", "host number 1"),
        (":sesame@a,", "host number 2"),
        (":sesame@a, b", "commas only"),
        (":sesame@a..b", "host number 1"),
        (":sesame@a:70000", "name:port"),
        (":sesame@::1", "IPv6"),
        (":sesame@a/2", "database 0"),
        (":sesame@a?db=2", "database 0"),
        (":sesame@a?colour=red", "colour"),
        (":sesame@a?ssl_ca_certs=x", r"rediss\+cluster://"),
        ("app:12?sesame=@a", "unexpected @"),
        ("app:sesame/x@a", "unexpected @"),
        (":sesame@a,:sesame@b", "once, before"),
        ("a,redis://b", "host number 2"),
    ):
        with row(rest), pytest.raises(ConfigurationError, match=reason) as excinfo:
            connections.check_url(f"redis+cluster://{rest}", "CONNECTION")
        assert "sesame" not in "".join(traceback.format_exception(excinfo.value))
    with pytest.raises(ConfigurationError, match=r"multiple hosts require redis\+cluster://"):
        connections.check_url("redis://a:1,b:2", "CONNECTION")


def test_wrong_url_scheme_suggests_correct_one(
    cluster: Cluster, default_server: Server, open_transport: TransportFactory, queue_prefix: str
):
    [other] = set(cluster.nodes) - {cluster.get_primary(queue_prefix)}
    with closing(RedisTransport(redis.Redis.from_url(other.url), queue_prefix)) as plain:
        for operation in (
            lambda: plain.publish("group", b"1"),
            lambda: preflight.check_transport(plain),
        ):
            with pytest.raises(ServerRefused, match=r"use redis\+cluster://.*MOVED"):
                operation()
    with pytest.raises(ServerRefused, match="not part of a cluster: use redis://"):
        open_transport(f"redis+cluster://{HOST}:{default_server.port}").publish("group", b"1")


@pytest.mark.parametrize("transport_class", TRANSPORTS)
async def test_all_shards_are_reachable_when_seed_node_is_down(
    transport_class: type, cluster: Cluster, open_transport: TransportFactory
):
    transport = open_transport(
        f"{cluster.url},{HOST}:{free_port()}", transport_class, fail_fast=True
    )
    prefixes = [f"gq:{{{transport_class.__name__}:{shard}}}" for shard in range(8)]

    for prefix in prefixes:
        await call_async(
            transport.publish_envelopes, [raw_envelope("group", b"1", 0)], prefix=prefix
        )
        assert await call_async(transport.wait_for_wakeup, 1, prefix=prefix)
        assert (await call_async(transport.perform, claim(prefix))).payload == b"1"

    assert len({await call_async(transport.client_of, prefix) for prefix in prefixes}) == 2


@pytest.mark.long
async def test_fail_fast_calls_do_not_wait_for_slot_migration(
    cluster: Cluster,
    open_transport: TransportFactory,
    queue_prefix: str,
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr("groupqueue.transport.base.RETRY_DELAYS_SECONDS", ())
    source = cluster.get_primary(queue_prefix)
    fail_fast_call = dataclasses.replace(calls.publish.relay(queue_prefix), fail_fast=True)
    first, second, third = (open_transport(cluster.url) for _ in range(3))
    first.publish("group", b"1")
    send_command(source, "DEL", f"{queue_prefix}:wake")
    fail_fast_calls = [
        (lambda: first.begin(calls.publish.relay(queue_prefix))(),),  # noqa: PLW0108 - calls begin() each time
        (second.perform, fail_fast_call),
        (third.wait_for_wakeup, 0.001),
        (
            open_transport(cluster.url, fail_fast=True).renew,
            [first.claim("worker", ONE_HOUR)],
            ONE_HOUR,
        ),
    ]

    with cluster.moving(queue_prefix):
        for call in fail_fast_calls:
            with pytest.raises(ServerUnavailable, match="is moving"):
                await call_async(*call)
        patient = []
        for transport_class in TRANSPORTS:
            with pytest.raises(ServerUnavailable, match=r"is moving.*nothing was stored"):
                await call_async(
                    open_transport(cluster.url, transport_class, failover_timeout=0.03).publish,
                    "group",
                    b"",
                )
            transport, retrying = (
                open_transport(cluster.url, transport_class),
                threading.Semaphore(0),
            )
            on_retry(transport, retrying.release)
            for call in ((transport.publish, "group", b"2"), (transport.claim, "other", 1)):
                patient.append(asyncio.create_task(call_async(*call)))
                await asyncio.to_thread(retrying.acquire)

    await asyncio.gather(*patient)
    for call in fail_fast_calls:
        await call_async(*call)
    assert group_depth(cluster, queue_prefix) == 3
    assert send_command(source, "KEYS", f"{queue_prefix}*") == []


@pytest.mark.parametrize("transport_class", TRANSPORTS)
async def test_error_says_nothing_was_stored_if_cluster_is_unreachable(
    transport_class: type, open_transport: TransportFactory
):
    transport = open_transport(
        f"redis+cluster://{HOST}:{free_port()}", transport_class, failover_timeout=0.03
    )

    with pytest.raises(ServerUnavailable, match="nothing was stored"):
        await call_async(transport.publish, "group", b"1")


async def test_seed_nodes_and_address_remap_are_taken_from_cluster_client(
    cluster: Cluster, settings: Any
):
    for number, client_class in enumerate(
        (
            redis.RedisCluster,
            redis.asyncio.RedisCluster,
            valkey.ValkeyCluster,
            valkey.asyncio.ValkeyCluster,
        )
    ):
        queue, clients = f"driver-{number}", []
        settings.GROUPQUEUE = {queue: {"CONNECTION": clients.pop}}
        prefix = conf.get_config(queue).prefix
        port = cluster.get_primary(prefix).port
        with row(client_class), Proxy(port) as proxy:
            ports = {port: int(proxy.url.split(":")[2].removesuffix("/0"))}
            client = client_class(
                HOST,
                port,
                decode_responses=True,
                address_remap=lambda address, ports=ports: (
                    address[0],
                    ports.get(address[1], address[1]),
                ),
            )
            clients.append(client)

            proxy.lose_reply()
            publish("topic", 1, group="group", queue=queue)
            proxy.lose_reply()
            await apublish("topic", 2, group="group", queue=queue)
            proxy.lose_reply()
            with pytest.raises(ServerUnavailable):
                connections.get_transport(queue).claim("worker", 1)

            assert proxy.commands.count("EVALSHA") == 5
            assert group_depth(cluster, prefix) == 2
            await connections.aclose()
            await call_async(getattr(client, "aclose", client.close))


def test_preflight_checks_each_primary_once(cluster: Cluster, settings: Any):
    settings.GROUPQUEUE = {"checked": {"CONNECTION": cluster.url, "SHARDS": 16, "CONFIRM": 1}}
    last = conf.get_config("checked").shards.prefixes[-1]
    send_command(cluster.get_primary(last), "HSET", f"{last}:meta", "schema", 999)

    findings = {
        finding.text.partition(": ")[0]: finding.id for finding in preflight.check_queue("checked")
    }
    [schema] = [finding for finding in doctor.check_queue("checked") if finding.id == "schema"]

    assert findings == {f"node {HOST}:{node.port}": "few-replicas" for node in cluster.nodes}
    assert schema.text.startswith(f"node {HOST}:{cluster.get_primary(last).port}: shard {last}: ")
    with cluster.moving(last):
        assert sorted(finding.id for finding in preflight.check_queue("checked")) == [
            "few-replicas",
            "no-answer",
        ]


def test_cluster_slots_and_wait_permissions_are_required(
    cluster: Cluster, open_transport: TransportFactory
):
    def grant(*rules: str) -> None:
        for node in cluster.nodes:
            send_command(node, "ACL", "SETUSER", "app", *rules)

    url = cluster.url.replace("//", "//app:pass@")
    grant("on", ">pass", "~gq:*", *(f"+{name}" for name in COMMANDS))
    [finding] = preflight.check_transport(open_transport(url))
    assert "+cluster|slots" in finding.hint

    grant("+cluster|slots")
    assert preflight.check_transport(open_transport(url)) == []
    [finding] = preflight.check_transport(open_transport(url, confirm=1))
    assert "app +wait." in finding.hint
    with pytest.raises(ServerRefused, match="credentials"):
        open_transport(url.replace("pass", "wrong")).publish("group", b"1")


def test_keys_of_finished_test_runs_are_deleted_from_all_primaries(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
):
    for key in (f"left:test-{run}:{{q:{shard}}}:meta" for run in "ab" for shard in range(8)):
        send_command(cluster.get_primary(key), "SET", key, "")
    monkeypatch.setattr(key_prefix_for_tests, "is_finished_run", "test-a".__eq__)

    cleanup_after_tests._clear(cluster_from_url(cluster.url, "URL"), "left")

    remaining = [key[:11] for node in cluster.nodes for key in send_command(node, "KEYS", "left:*")]
    assert remaining == [b"left:test-b"] * 8


@pytest.mark.long
async def test_calls_fail_over_from_unresponsive_primary(
    tmp_path: Path,
    open_transport: TransportFactory,
    queue_prefix: str,
    monkeypatch: pytest.MonkeyPatch,
):
    def is_reachable() -> bool:
        try:
            return bool(worker.begin(calls.publish.relay(queue_prefix))())
        except ServerUnavailable:
            return False

    with running_cluster(available_kinds()[0], tmp_path, primaries=1, replicas=1) as cluster:
        monkeypatch.setattr(
            "groupqueue.transport.driver.client_cloning.SOCKET_TIMEOUT_SECONDS", 0.5
        )
        publishers, worker = (
            [open_transport(cluster.url, item) for item in TRANSPORTS],
            open_transport(cluster.url),
        )
        for transport in (*publishers, worker):
            await call_async(transport.perform, calls.publish.relay(queue_prefix))

        with cluster.without(cluster.get_primary(queue_prefix), hangs=True):
            sent = asyncio.gather(*(call_async(item.publish, "group", b"1") for item in publishers))
            assert not is_reachable()
            with pytest.raises(ServerUnavailable, match="not responding"):
                worker.wait_for_wakeup(1)
            cluster.fail_over(queue_prefix, "TAKEOVER")
            await sent
            wait_until(is_reachable, "the new primary to be found")

        assert group_depth(cluster, queue_prefix) == 2


@pytest.mark.long
async def test_cluster_supports_tls(
    tmp_path: Path, open_transport: TransportFactory, queue_prefix: str
):
    certificates, port = tls.Certificates(tmp_path / "certificates"), free_port()
    url = f"rediss+cluster://{HOST}:{port}"
    with (
        running_cluster(available_kinds()[0], tmp_path, primaries=1) as cluster,
        tls._tunnel(port, cluster.nodes[0].port, certificates),
    ):
        send_command(cluster.nodes[0], "CONFIG", "SET", "cluster-announce-port", port)
        for transport_class, client_class in zip(
            TRANSPORTS, (redis.asyncio.RedisCluster, redis.RedisCluster), strict=True
        ):
            client = client_class(HOST, port, ssl=True, ssl_ca_certs=str(certificates.authority))
            by_url = open_transport(f"{url}?ssl_ca_certs={certificates.authority}", transport_class)
            for transport in (by_url, transport_class(client, queue_prefix)):
                await call_async(transport.publish, "group", b"1")
                await call_async(transport.close)
            await call_async(getattr(client, "aclose", client.close))
            with pytest.raises(ServerUnavailable, match=r"(?i)certificate.*nothing was stored"):
                await call_async(
                    open_transport(url, transport_class, fail_fast=True).publish, "group", b"1"
                )


@pytest.mark.parametrize("transport_class", TRANSPORTS)
async def test_discovery_skips_failed_node_and_disconnects_removed_node(
    *,
    transport_class: type,
    cluster: Cluster,
    spare_server: Server,
    raw_client: redis.Redis,
    open_transport: TransportFactory,
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr("groupqueue.transport.base.DISCOVERY_TIMEOUT_SECONDS", ONE_HOUR)
    monkeypatch.setattr(
        "groupqueue.transport.driver.cluster_routing.SEARCH_TIMEOUT_SECONDS", ONE_HOUR
    )
    transport = open_transport(cluster.url, transport_class, fail_fast=True)
    # The standalone server rejects CLUSTER SLOTS and is not in the slot map.
    nodes = [(HOST, spare_server.port), *transport.cluster.seeds]
    transport.cluster.discovery_order = lambda: nodes
    raw_client.config_resetstat()

    await call_async(transport.publish, "group", b"1")

    assert raw_client.info("stats")["total_connections_received"] == 1
    wait_until(lambda: len(raw_client.client_list()) == 1, "the connection to close")
