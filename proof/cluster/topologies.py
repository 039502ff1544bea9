"""Cluster and Sentinel deployments, and the faults to inject into each."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import redis
from redis.sentinel import Sentinel

from groupqueue.transport.driver.url_parsing import cluster_from_url
from proof.soak.config import get_run_config
from support.clusters import HOST, Cluster, is_in_sync, running_cluster, send_command
from support.sentinel import NAME, sentinel
from support.servers import Kind, Server, start_server, wait_until

# A primary is considered down after this long without a response.
TIMEOUT_MS = 3000
# Longer than a lease, so that leases expire while a shard's keys are split across two nodes.
HALF_MOVED_SECONDS = 2.5
# How long replication is blocked before a primary is killed.
UNSENT_SECONDS = 0.5


class PrimaryFault(NamedTuple):
    """A fault that affects a shard's primary."""

    name: str
    inject: Callable[[str], None]
    """A function that injects the fault for a shard prefix and waits for recovery."""
    loses_writes: bool = False


class Topology(NamedTuple):
    """A running set of servers."""

    connection: str
    client: Any
    """A Redis client for these servers."""
    faults: list[PrimaryFault]
    sentinel_port: int = 0


@contextlib.contextmanager
def cluster_topology(kind: Kind, folder: Path) -> Iterator[Topology]:
    """Run three primaries with a replica each."""
    with running_cluster(kind, folder, replicas=1, node_timeout_ms=TIMEOUT_MS) as cluster:
        atomic = (
            [PrimaryFault("atomic_move", cluster.move_atomically)]
            if cluster.moves_atomically
            else []
        )
        faults = [
            PrimaryFault("move_by_keys", partial(_move_by_keys, cluster)),
            *atomic,
            PrimaryFault("manual_failover", cluster.fail_over),
            PrimaryFault("killed_primary", partial(_kill_primary, cluster), loses_writes=True),
        ]
        yield Topology(cluster.url, cluster_from_url(cluster.url, "the URL"), faults)


@contextlib.contextmanager
def sentinel_topology(kind: Kind, folder: Path) -> Iterator[Topology]:
    """Run a primary, its replica and a Sentinel."""
    with contextlib.ExitStack() as stack:
        pair = []
        for name in ("first", "second"):
            no_sync_delay = ("--repl-diskless-sync-delay", "0")
            pair.append(start_server(kind, folder / name, extra_args=no_sync_delay))
            stack.callback(pair[-1].kill)
        send_command(pair[1], "REPLICAOF", HOST, pair[0].port)
        wait_until(partial(is_in_sync, pair[1]), "the replica")
        port = stack.enter_context(sentinel(pair[0], folder / "sentinel"))
        monitored = _SentinelPair(stack.enter_context(redis.Redis(HOST, port)), pair)
        faults = [
            PrimaryFault("manual_failover", monitored.fail_over, loses_writes=True),
            PrimaryFault("killed_primary", monitored.kill_primary, loses_writes=True),
        ]
        yield Topology(f"{__name__}.get_sentinel_client", get_sentinel_client(port), faults, port)


def get_sentinel_client(port: int = 0) -> redis.Redis:
    """Return a client for the primary, as located by the current run's Sentinel.

    If this process isn't part of a run, use the Sentinel that listens on `port`.
    """
    config = get_run_config()
    return Sentinel([(HOST, config.sentinel_port if config else port)]).master_for(NAME)


class _SentinelPair:
    """A primary and a replica monitored by a Sentinel."""

    def __init__(self, sentinel_client: redis.Redis, pair: list[Server]) -> None:
        self._sentinel = sentinel_client
        self._primary, self._replica = pair
        sentinel_client.sentinel_set(NAME, "down-after-milliseconds", TIMEOUT_MS)
        sentinel_client.sentinel_set(NAME, "failover-timeout", 3 * TIMEOUT_MS)

    def fail_over(self, _prefix: str) -> None:
        self._sentinel.execute_command("SENTINEL", "FAILOVER", NAME)
        self._swap_roles()
        self._wait_for_replica()

    def kill_primary(self, _prefix: str) -> None:
        _block_replication(self._primary)
        self._primary.kill()
        self._swap_roles()
        self._replica.start()
        send_command(self._replica, "REPLICAOF", HOST, self._primary.port)
        self._wait_for_replica()

    def _swap_roles(self) -> None:
        self._primary, self._replica = self._replica, self._primary
        wait_until(
            lambda: int(self._sentinel.sentinel_masters()[NAME]["port"]) == self._primary.port,
            "the Sentinel to promote the replica",
        )

    def _wait_for_replica(self) -> None:
        def is_replicating() -> bool:
            # Sentinel closes all connections of a server that it demotes.
            with contextlib.suppress(redis.ConnectionError):
                return is_in_sync(self._replica)
            return False

        wait_until(is_replicating, "the former primary to become a replica")


def _move_by_keys(cluster: Cluster, prefix: str) -> None:
    with cluster.moving(prefix):
        time.sleep(HALF_MOVED_SECONDS)


def _kill_primary(cluster: Cluster, prefix: str) -> None:
    primary = cluster.get_primary(prefix)
    _block_replication(primary)
    with cluster.without(primary):
        cluster.wait_for_new_primary(prefix, primary)


def _block_replication(primary: Server) -> None:
    """Block replication for a while. Over loopback, a replica would otherwise never lag behind."""
    send_command(primary, "ACL", "SETUSER", "default", "-psync", "-sync", "-replconf")
    send_command(primary, "CLIENT", "KILL", "TYPE", "replica")
    time.sleep(UNSENT_SECONDS)
