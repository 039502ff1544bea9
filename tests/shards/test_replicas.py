"""Tests for the `reshard` subcommand with real replicas, including timeouts and failovers."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from groupqueue import RedisTransport, get_queue, publish, publish_many
from groupqueue.core.calls import ScriptCall
from groupqueue.core.messages import Outgoing
from groupqueue.exceptions import NotConfirmed
from groupqueue.transport.connections import get_transport
from groupqueue.transport.driver import write_confirmation
from groupqueue.transport.resharding_replicas import ReplicaWaiter
from support.clusters import HOST, running_cluster, send_command
from support.proxy import Proxy
from support.sentinel import NAME, sentinel
from support.servers import Server, available_kinds, start_server, wait_until
from tests.management.conftest import CommandResult, run_cli
from tests.shards.conftest import Configure, group_in_shard, payloads

MIGRATING = group_in_shard(1, 2)
SOURCE = "gq:{default:0}"
Start = Callable[..., Server]


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_confirmation, "WAIT_MS", 50)


@pytest.fixture
def start(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Start]:
    """Start a server, optionally as a replica of another server."""

    def start(primary: Server | None = None) -> Server:
        options = ["--repl-diskless-sync", "no", "--appendonly", "no"]
        options += ["--replicaof", HOST, str(primary.port)] if primary else []
        directory = tmp_path_factory.mktemp("server")
        server = start_server(available_kinds()[0], directory, extra_args=options)
        stack.callback(server.kill)
        if primary:
            online = f"port={server.port},state=online".encode()
            wait_until(
                lambda: online in send_command(primary, "INFO", "replication"), "the replica"
            )
        return server

    with contextlib.ExitStack() as stack:
        yield start


def reshard(*options: object, to: int = 2) -> CommandResult:
    return run_cli("reshard", "--to", to, "--allow-previous", "--replica-timeout", 60, *options)


def disconnect(primary: Server, replica: Server) -> None:
    send_command(replica, "CONFIG", "SET", "masterauth", "wrong")
    send_command(primary, "CLIENT", "KILL", "TYPE", "replica")


@pytest.mark.long
def test_resharding_can_resume_after_replica_timeout(
    configure: Configure, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary = start()
    replica, perform = start(primary), ReplicaWaiter.perform
    configure(1, CONNECTION=primary.url)
    publish("t", 1, group=MIGRATING)

    def lose_replica(waiter: ReplicaWaiter, call: ScriptCall[Any]) -> Any:
        if call.script == "pack":
            replica.kill()
            patch.setattr(waiter, "_timeout_seconds", 0)
        return perform(waiter, call)

    with monkeypatch.context() as patch:
        patch.setattr(ReplicaWaiter, "perform", lose_replica)
        result = reshard("--leftovers", "keep")

    assert result.code == 3
    for text in (MIGRATING, "--to 2 --allow-previous", "--leftovers keep", "--ignore-replicas"):
        assert text in result.error
    result = reshard("--replica-timeout", 0, "--json")
    assert (result.code, result.document["paused_groups"]) == (3, [MIGRATING])
    replica.start()
    assert reshard().code == 0
    assert payloads(MIGRATING) == [1]
    disconnect(primary, replica)
    assert reshard("--replica-timeout", 0, to=1).code == 0, "the replica record was not cleared"


def test_every_online_replica_must_acknowledge(configure: Configure, start: Start) -> None:
    primary = start()
    configure(1, CONNECTION=primary.url)
    start(primary)
    frozen = start(primary)
    frozen.pause()

    assert "of 2 replicas" in reshard("--replica-timeout", 0).error
    frozen.kill()
    assert reshard().code == 0


def test_ignore_replicas_option_overrides_confirm_setting(configure: Configure) -> None:
    publish("t", 1, group=MIGRATING)
    configure(1, CONFIRM=1)

    assert reshard("--replica-timeout", 0).code == 3
    assert reshard("--ignore-replicas").code == 0
    assert payloads(MIGRATING) == [1]


def test_replica_discovery_permission_error_suggests_ignore_replicas(
    configure: Configure, start: Start
) -> None:
    primary = start()
    configure(1, CONNECTION=primary.url)
    publish("t", 1, group=MIGRATING)
    send_command(primary, "ACL", "SETUSER", "default", "-info", "-wait")

    assert "--ignore-replicas" in reshard().error
    assert reshard("--ignore-replicas").code == 0
    assert payloads(MIGRATING) == [1]


def test_replicas_are_discovered_without_info_command(
    configure: Configure, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary = start()
    send_command(primary, "ACL", "SETUSER", "app", "on", ">secret", "~gq:*", "+@all", "-info")
    configure(1, CONNECTION=f"redis://app:secret@{HOST}:{primary.port}")
    publish("t", 1, group=MIGRATING)

    assert reshard().code == 0
    assert payloads(MIGRATING) == [1]
    start(primary)
    monkeypatch.setattr(write_confirmation, "WAIT_MS", 4000)
    assert ReplicaWaiter(get_transport(), 0, print).has_replicas(SOURCE)


@pytest.mark.long
def test_resharding_continues_despite_a_silent_sentinel(
    configure: Configure, start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary = start()
    start(primary)
    monkeypatch.setattr("groupqueue.transport.resharding_replicas.SENTINEL_WAIT_SECONDS", 2)
    with (
        sentinel(primary, tmp_path / "sentinel") as port,
        Proxy(port) as proxy,
        proxy.silenced(),
    ):
        sentinels = [(HOST, proxy.port), (HOST, port), (HOST, port)]
        configure(1, CONNECTION=lambda: redis.Sentinel(sentinels).master_for(NAME))

        assert reshard(to=4).code == 0


@pytest.mark.long
def test_replica_acknowledgements_during_sentinel_failover_are_ignored(
    configure: Configure, start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary = start()
    promoted, lagging = start(primary), start(primary)
    # Sentinel cannot reconfigure this replica, so the failover stays in progress.
    send_command(lagging, "CONFIG", "SET", "replica-priority", "0")
    send_command(lagging, "ACL", "SETUSER", "default", "-client|kill")
    perform, failed = ReplicaWaiter.perform, []

    def count_linked_replicas() -> int:
        replicas: Any = client.sentinel_slaves(NAME)
        return sum(replica["master-link-status"] == "ok" for replica in replicas)

    def finish_failover(status: str) -> None:
        if "failover" in status:
            send_command(lagging, "REPLICAOF", HOST, str(promoted.port))

    def fail_over(waiter: ReplicaWaiter, call: ScriptCall[Any]) -> Any:
        if failed or call.script != "unpack" or "moving" not in call.route[0]:
            return perform(waiter, call)
        failed.append(call)
        monkeypatch.setattr(waiter, "_report", finish_failover)
        client.sentinel_failover(NAME)
        wait_until(lambda: b"connected_slaves:1" in send_command(primary, "INFO"), "the promotion")
        return perform(waiter, call)

    with sentinel(primary, tmp_path / "sentinel") as port, redis.Redis(HOST, port) as client:
        wait_until(lambda: count_linked_replicas() == 2, "Sentinel to find the replicas")
        configure(1, CONNECTION=lambda: redis.Sentinel([(HOST, port)]).master_for(NAME))
        publish("t", 1, group=MIGRATING)
        monkeypatch.setattr(ReplicaWaiter, "perform", fail_over)

        assert reshard().code == 0

        assert failed
        assert send_command(promoted, "LLEN", f"gq:{{default:1}}:q:{MIGRATING}") == 1


@pytest.mark.long
def test_resharding_waits_for_disconnected_sentinel_replica(
    configure: Configure, start: Start, tmp_path: Path
) -> None:
    primary = start()
    replica = start(primary)
    with sentinel(primary, tmp_path / "sentinel") as port, redis.Redis(HOST, port) as client:
        wait_until(lambda: client.sentinel_slaves(NAME), "Sentinel to find the replica")
        disconnect(primary, replica)
        configure(1, CONNECTION=lambda: redis.Sentinel([(HOST, port)]).master_for(NAME))

        assert "0 of 1 replicas" in reshard("--replica-timeout", 0).error


@pytest.mark.long
@pytest.mark.parametrize(
    "script", ["unpack", "pack", "seal"] if os.environ.get("GROUPQUEUE_TEST_ALL") else ["unpack"]
)
def test_resharding_survives_lost_write_in_cluster_failover(
    script: str, configure: Configure, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    groups, perform, failed = [f"g{n}" for n in range(30)], RedisTransport.perform, []

    def lose_step(transport: RedisTransport, call: ScriptCall[Any]) -> Any:
        is_due = call.script == script and "moving" in call.route[0]
        is_remote = is_due and cluster.get_primary(call.prefix) is not cluster.get_primary(SOURCE)
        if failed or not (is_remote if script == "unpack" else is_due):
            return perform(transport, call)
        failed.append(call)
        replica = cluster.get_replica(call.prefix)
        disconnect(cluster.get_primary(call.prefix), replica)
        with pytest.raises(NotConfirmed) as raised:
            perform(transport, call)
        cluster.fail_over(call.prefix, "TAKEOVER")
        raise raised.value

    with running_cluster(available_kinds()[0], tmp_path, primaries=2, replicas=1) as cluster:
        configure(1, CONNECTION=cluster.url)
        publish_many([Outgoing("t", n, group=group) for group in groups for n in range(3)])
        monkeypatch.setattr(RedisTransport, "perform", lose_step)

        assert reshard(to=4).code == 0

        assert failed
        assert [payloads(group) for group in groups] == [[0, 1, 2]] * len(groups)
        assert get_queue().check_integrity().faults == ()

        # Resharding waits for a disconnected replica, even without permission to list the nodes.
        primary = cluster.get_primary(SOURCE)
        disconnect(primary, cluster.get_replica(SOURCE))
        for rule in ("+cluster|nodes", "-cluster|nodes"):
            send_command(primary, "ACL", "SETUSER", "default", rule)
            send_command(primary, "HDEL", f"{SOURCE}:meta", "replicated")
            assert f"replicas of {SOURCE}" in reshard("--replica-timeout", 0, to=1).error
