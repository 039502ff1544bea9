"""Do calls find their shard's primary in a real cluster, also while it changes?"""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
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

from groupqueue import AsyncRedisTransport, RedisTransport, apublish, conf, key_isolation, publish
from groupqueue.core import calls
from groupqueue.exceptions import ConfigurationError, ServerRefused, ServerUnavailable
from groupqueue.transport import cleanup, connections
from groupqueue.transport.base import raw_envelope
from groupqueue.transport.diagnostics import doctor, preflight
from groupqueue.transport.diagnostics.acl import COMMANDS
from groupqueue.transport.driver.urls import cluster_from_url
from tests import tls
from tests.clusters import HOST, Cluster, running_cluster, send_command
from tests.servers import Server, available_kinds, free_port, wait_until
from tests.transport.proxy import Proxy
from tests.transport.shards import ONE_HOUR, row

Reach = Callable[..., Any]
MODES = (RedisTransport, AsyncRedisTransport)


@pytest.fixture(scope="module", params=available_kinds())
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """Two primaries."""
    with running_cluster(request.param, tmp_path_factory.mktemp("cluster"), primaries=2) as cluster:
        yield cluster


@pytest.fixture
async def open_transport(queue_prefix: str) -> AsyncIterator[Reach]:
    """Makes transports that know nothing of their cluster but its URL."""
    made: list[Any] = []

    def make(url: str, mode: type = RedisTransport, **options: Any) -> Any:
        options.setdefault("failover_patience", 300)
        made.append(mode(cluster_from_url(url, "URL"), queue_prefix, **options))
        return made[-1]

    yield make
    for transport in made:
        await done(transport.close)


@pytest.fixture(autouse=True)
def slow_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let no node count as silent for being slow."""
    monkeypatch.setattr("groupqueue.transport.driver.clients.FAIL_FAST_TIMEOUT_SECONDS", ONE_HOUR)


async def done(method: Callable[..., Any], *given: Any, **named: Any) -> Any:
    """Call a method of either mode, and leave the event loop free."""
    if inspect.iscoroutinefunction(method):
        return await method(*given, **named)
    return await asyncio.to_thread(method, *given, **named)


def waiting(cluster: Cluster, prefix: str) -> int:
    """Return how many messages of `group` the shard's primary has."""
    return send_command(cluster.get_primary(prefix), "LLEN", f"{prefix}:q:group")


def claim(prefix: str) -> calls.ScriptCall[Any]:
    """Return a call that is not repeatable."""
    return calls.claim(prefix, "worker", visibility_ms=3_600_000)


def test_a_url_names_hosts_user_and_options_and_is_shown_without_them(settings: Any):
    url = "rediss+cluster://app:p%2C,w@a.example:7000,[::1]:7001,b_2/0?ssl_ca_certs=/ca.pem"
    settings.GROUPQUEUE = {"default": {"CONNECTION": url}}

    assert connections.location("default") == "rediss+cluster://a.example:7000,[::1]:7001,b_2:6379"
    wanted = {"username": "app", "password": "p,,w", "ssl_ca_certs": "/ca.pem"}
    assert wanted.items() <= connections.get_transport().connection_options.items()


def test_a_wrong_url_is_refused_with_the_reason_and_without_its_password():
    for rest, reason in (
        (":sesame@", "host number 1"),
        (":sesame@a,", "host number 2"),
        (":sesame@a, b", "commas alone"),
        (":sesame@a..b", "host number 1"),
        (":sesame@a:70000", "name:port"),
        (":sesame@::1", "IPv6"),
        (":sesame@a/2", "database 0"),
        (":sesame@a?db=2", "database 0"),
        (":sesame@a?colour=red", "colour"),
        (":sesame@a?ssl_ca_certs=x", r"rediss\+cluster://"),
        ("app:12?sesame=@a", "an @ behind"),
        ("app:sesame/x@a", "an @ behind"),
        (":sesame@a,:sesame@b", "once, before"),
        ("a,redis://b", "host number 2"),
    ):
        with row(rest), pytest.raises(ConfigurationError, match=reason) as refusal:
            connections.check_url(f"redis+cluster://{rest}", "CONNECTION")
        assert "sesame" not in "".join(traceback.format_exception(refusal.value))
    with pytest.raises(ConfigurationError, match=r"several hosts take redis\+cluster://"):
        connections.check_url("redis://a:1,b:2", "CONNECTION")


def test_the_wrong_kind_of_url_says_which_is_right(
    cluster: Cluster, default_server: Server, open_transport: Reach, queue_prefix: str
):
    [other] = set(cluster.nodes) - {cluster.get_primary(queue_prefix)}
    with closing(RedisTransport(redis.Redis.from_url(other.url), queue_prefix)) as plain:
        for ask in (lambda: plain.publish("group", b"1"), lambda: preflight.check_transport(plain)):
            with pytest.raises(ServerRefused, match=r"write redis\+cluster://.*MOVED"):
                ask()
    with pytest.raises(ServerRefused, match="not part of a cluster: write redis://"):
        open_transport(f"redis+cluster://{HOST}:{default_server.port}").publish("group", b"1")


@pytest.mark.parametrize("mode", MODES)
async def test_one_transport_serves_all_shards_though_a_host_is_gone(
    mode: type, cluster: Cluster, open_transport: Reach
):
    transport = open_transport(f"{cluster.url},{HOST}:{free_port()}", mode, patient=False)
    prefixes = [f"gq:{{{mode.__name__}:{shard}}}" for shard in range(8)]

    for prefix in prefixes:
        await done(transport.publish_envelopes, [raw_envelope("group", b"1", 0)], prefix=prefix)
        assert await done(transport.wait_for_hint, 1, prefix=prefix)
        assert (await done(transport.perform, claim(prefix))).payload == b"1"

    assert len({await done(transport.client_of, prefix) for prefix in prefixes}) == 2


async def test_patient_calls_wait_for_a_moving_slot_and_the_others_follow_it_later(
    cluster: Cluster, open_transport: Reach, queue_prefix: str, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("groupqueue.transport.base.RETRY_DELAYS_SECONDS", ())
    source = cluster.get_primary(queue_prefix)
    hurried = dataclasses.replace(calls.relay(queue_prefix), patient=False)
    first, second, third = (open_transport(cluster.url) for _ in range(3))
    first.publish("group", b"1")
    send_command(source, "DEL", f"{queue_prefix}:wake")
    impatient = [
        (lambda: first.begin(calls.relay(queue_prefix))(),),  # noqa: PLW0108 - begun each time
        (second.perform, hurried),
        (third.wait_for_hint, 0.001),
        (
            open_transport(cluster.url, patient=False).renew,
            [first.claim("worker", ONE_HOUR)],
            ONE_HOUR,
        ),
    ]

    with cluster.moving(queue_prefix):
        for call in impatient:
            with pytest.raises(ServerUnavailable, match="is moving"):
                await done(*call)
        patient = []
        for mode in MODES:
            with pytest.raises(ServerUnavailable, match=r"is moving.*nothing was stored"):
                await done(
                    open_transport(cluster.url, mode, failover_patience=0.03).publish, "group", b""
                )
            transport, pausing = open_transport(cluster.url, mode), threading.Semaphore(0)
            tell_of_waiting(transport, pausing.release)
            for call in ((transport.publish, "group", b"2"), (transport.claim, "other", 1)):
                patient.append(asyncio.create_task(done(*call)))
                await asyncio.to_thread(pausing.acquire)

    await asyncio.gather(*patient)
    for call in impatient:
        await done(*call)
    assert waiting(cluster, queue_prefix) == 3
    assert send_command(source, "KEYS", f"{queue_prefix}*") == []


def tell_of_waiting(transport: Any, send_command: Callable[[], object]) -> None:
    """Have a function called whenever the first attempt of a call has failed."""
    repeated = transport._repeated
    transport._repeated = lambda *given: (send_command(), repeated(*given))[1]


@pytest.mark.parametrize("mode", MODES)
async def test_a_cluster_that_is_not_there_has_stored_nothing(mode: type, open_transport: Reach):
    transport = open_transport(
        f"redis+cluster://{HOST}:{free_port()}", mode, failover_patience=0.03
    )

    with pytest.raises(ServerUnavailable, match="nothing was stored"):
        await done(transport.publish, "group", b"1")


async def test_a_drivers_client_says_where_the_cluster_is_and_how_to_reach_its_nodes(
    cluster: Cluster, settings: Any
):
    for number, kind in enumerate(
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
        with row(kind), Proxy(port) as proxy:
            ports = {port: int(proxy.url.split(":")[2].removesuffix("/0"))}
            client = kind(
                HOST,
                port,
                decode_responses=True,
                address_remap=lambda at, ports=ports: (at[0], ports.get(at[1], at[1])),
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
            assert waiting(cluster, prefix) == 2
            await connections.aclose()
            await done(getattr(client, "aclose", client.close))


def test_each_primary_with_a_shard_is_checked_once_and_named(cluster: Cluster, settings: Any):
    settings.GROUPQUEUE = {"checked": {"CONNECTION": cluster.url, "SHARDS": 16, "CONFIRM": 1}}
    last = conf.get_config("checked").shards.prefixes[-1]
    send_command(cluster.get_primary(last), "HSET", f"{last}:meta", "schema", 999)

    found = {
        finding.text.partition(": ")[0]: finding.id for finding in preflight.check_queue("checked")
    }
    [schema] = [finding for finding in doctor.check_queue("checked") if finding.id == "schema"]

    assert found == {f"node {HOST}:{node.port}": "few-replicas" for node in cluster.nodes}
    assert schema.text.startswith(f"node {HOST}:{cluster.get_primary(last).port}: shard {last}: ")
    with cluster.moving(last):
        assert sorted(one.id for one in preflight.check_queue("checked")) == [
            "few-replicas",
            "no-answer",
        ]


def test_a_user_needs_to_ask_for_slots_and_with_confirm_to_wait(
    cluster: Cluster, open_transport: Reach
):
    def permit(*rules: str) -> None:
        for node in cluster.nodes:
            send_command(node, "ACL", "SETUSER", "app", *rules)

    url = cluster.url.replace("//", "//app:pass@")
    permit("on", ">pass", "~gq:*", *(f"+{name}" for name in COMMANDS))
    [finding] = preflight.check_transport(open_transport(url))
    assert "+cluster|slots" in finding.hint

    permit("+cluster|slots")
    assert preflight.check_transport(open_transport(url)) == []
    [finding] = preflight.check_transport(open_transport(url, confirm=1))
    assert "~gq:* +wait." in finding.hint
    with pytest.raises(ServerRefused, match="credentials"):
        open_transport(url.replace("pass", "wrong")).publish("group", b"1")


def test_what_a_projects_tests_have_left_goes_from_all_primaries(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
):
    for key in (f"left:test-{run}:{{q:{shard}}}:meta" for run in "ab" for shard in range(8)):
        send_command(cluster.get_primary(key), "SET", key, "")
    monkeypatch.setattr(key_isolation, "is_finished_run", "test-a".__eq__)

    cleanup._clear(cluster_from_url(cluster.url, "URL"), "left")

    left = [key[:11] for node in cluster.nodes for key in send_command(node, "KEYS", "left:*")]
    assert left == [b"left:test-b"] * 8


@pytest.mark.long
async def test_calls_leave_a_primary_that_hangs_for_the_replica_that_takes_over(
    tmp_path: Path, open_transport: Reach, queue_prefix: str, monkeypatch: pytest.MonkeyPatch
):
    def gets_through() -> bool:
        try:
            return bool(worker.begin(calls.relay(queue_prefix))())
        except ServerUnavailable:
            return False

    with running_cluster(available_kinds()[0], tmp_path, primaries=1, replicas=1) as cluster:
        monkeypatch.setattr("groupqueue.transport.driver.clients.SOCKET_TIMEOUT_SECONDS", 0.5)
        publishers, worker = (
            [open_transport(cluster.url, each) for each in MODES],
            open_transport(cluster.url),
        )
        for transport in (*publishers, worker):
            await done(transport.perform, calls.relay(queue_prefix))

        with cluster.without(cluster.get_primary(queue_prefix), hangs=True):
            sent = asyncio.gather(*(done(each.publish, "group", b"1") for each in publishers))
            assert not gets_through()
            with pytest.raises(ServerUnavailable, match="does not answer"):
                worker.wait_for_hint(1)
            cluster.fail_over(queue_prefix, "TAKEOVER")
            await sent
            wait_until(gets_through, "the new primary to be found")

        assert waiting(cluster, queue_prefix) == 2


@pytest.mark.long
async def test_nodes_are_reached_through_tls(
    tmp_path: Path, open_transport: Reach, queue_prefix: str
):
    certificates, port = tls.Certificates(tmp_path / "certificates"), free_port()
    url = f"rediss+cluster://{HOST}:{port}"
    with (
        running_cluster(available_kinds()[0], tmp_path, primaries=1) as cluster,
        tls._tunnel(port, cluster.nodes[0].port, certificates),
    ):
        send_command(cluster.nodes[0], "CONFIG", "SET", "cluster-announce-port", port)
        for mode, kind in zip(MODES, (redis.asyncio.RedisCluster, redis.RedisCluster), strict=True):
            client = kind(HOST, port, ssl=True, ssl_ca_certs=str(certificates.authority))
            by_url = open_transport(f"{url}?ssl_ca_certs={certificates.authority}", mode)
            for transport in (by_url, mode(client, queue_prefix)):
                await done(transport.publish, "group", b"1")
                await done(transport.close)
            await done(getattr(client, "aclose", client.close))
            with pytest.raises(ServerUnavailable, match=r"(?i)certificate.*nothing was stored"):
                await done(open_transport(url, mode, patient=False).publish, "group", b"1")
