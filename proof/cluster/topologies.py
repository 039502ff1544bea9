"""Which servers does a part run on, and what happens to them?"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import redis
from redis.sentinel import Sentinel

from groupqueue.transport.driver.urls import cluster_from_url
from proof.soak.config import current_plan
from tests.clusters import HOST, Cluster, is_in_sync, running_cluster, send_command
from tests.sentinel import NAME, sentinel
from tests.servers import Kind, Server, start_server, wait_until

# After so long without an answer a primary counts as dead.
TIMEOUT_MS = 3000
# Longer than a lease, so that leases end while their keys are on two nodes.
HALF_MOVED_SECONDS = 2.5
# What a primary writes in so long before it is killed reaches no replica.
UNSENT_SECONDS = 0.5


class Fault(NamedTuple):
    """Something that happens to the primary of a shard."""

    name: str
    happen: Callable[[str], None]
    """Is given the shard's prefix, and returns when the servers are well again."""
    loses_writes: bool = False


class Stage(NamedTuple):
    """Servers that run."""

    connection: str
    client: Any
    """Leads a transport there."""
    faults: list[Fault]
    sentinel_port: int = 0


@contextlib.contextmanager
def on_cluster(kind: Kind, folder: Path) -> Iterator[Stage]:
    """Run three primaries with a replica each."""
    with running_cluster(kind, folder, replicas=1, node_timeout_ms=TIMEOUT_MS) as cluster:
        atomic = [Fault("atomic_move", cluster.move_atomically)] if cluster.moves_atomically else []
        faults = [
            Fault("move_by_keys", partial(_move_by_keys, cluster)),
            *atomic,
            Fault("manual_failover", cluster.fail_over),
            Fault("killed_primary", partial(_kill_primary, cluster), loses_writes=True),
        ]
        yield Stage(cluster.url, cluster_from_url(cluster.url, "the URL"), faults)


@contextlib.contextmanager
def behind_sentinel(kind: Kind, folder: Path) -> Iterator[Stage]:
    """Run a primary, its replica and a Sentinel."""
    with contextlib.ExitStack() as stack:
        pair = []
        for name in ("first", "second"):
            at_once = ("--repl-diskless-sync-delay", "0")
            pair.append(start_server(kind, folder / name, extra_args=at_once))
            stack.callback(pair[-1].kill)
        send_command(pair[1], "REPLICAOF", HOST, pair[0].port)
        wait_until(partial(is_in_sync, pair[1]), "the replica")
        port = stack.enter_context(sentinel(pair[0], folder / "sentinel"))
        watched = _Watched(stack.enter_context(redis.Redis(HOST, port)), pair)
        faults = [
            Fault("manual_failover", watched.fail_over, loses_writes=True),
            Fault("killed_primary", watched.kill_primary, loses_writes=True),
        ]
        yield Stage(f"{__name__}.sentinels_client", sentinels_client(port), faults, port)


def sentinels_client(port: int = 0) -> redis.Redis:
    """Return a client that asks this Sentinel, or that of the plan."""
    plan = current_plan()
    return Sentinel([(HOST, plan.sentinel_port if plan else port)]).master_for(NAME)


class _Watched:
    """A primary and its replica, which a Sentinel has change places."""

    def __init__(self, watcher: redis.Redis, pair: list[Server]) -> None:
        self._watcher = watcher
        self._primary, self._replica = pair
        watcher.sentinel_set(NAME, "down-after-milliseconds", TIMEOUT_MS)
        watcher.sentinel_set(NAME, "failover-timeout", 3 * TIMEOUT_MS)

    def fail_over(self, _prefix: str) -> None:
        self._watcher.execute_command("SENTINEL", "FAILOVER", NAME)
        self._change_places()
        self._settle()

    def kill_primary(self, _prefix: str) -> None:
        _cut_replicas_off(self._primary)
        self._primary.kill()
        self._change_places()
        self._replica.start()
        send_command(self._replica, "REPLICAOF", HOST, self._primary.port)
        self._settle()

    def _change_places(self) -> None:
        self._primary, self._replica = self._replica, self._primary
        wait_until(
            lambda: int(self._watcher.sentinel_masters()[NAME]["port"]) == self._primary.port,
            "the Sentinel to name the replica",
        )

    def _settle(self) -> None:
        def is_settled() -> bool:
            # Sentinel closes all connections of a server that it demotes.
            with contextlib.suppress(redis.ConnectionError):
                return is_in_sync(self._replica)
            return False

        wait_until(is_settled, "the former primary to follow")


def _move_by_keys(cluster: Cluster, prefix: str) -> None:
    with cluster.moving(prefix):
        time.sleep(HALF_MOVED_SECONDS)


def _kill_primary(cluster: Cluster, prefix: str) -> None:
    primary = cluster.get_primary(prefix)
    _cut_replicas_off(primary)
    with cluster.without(primary):
        cluster.wait_for_new_primary(prefix, primary)


def _cut_replicas_off(primary: Server) -> None:
    """Let a primary write what no replica gets; on loopback none would be behind by itself."""
    send_command(primary, "ACL", "SETUSER", "default", "-psync", "-sync", "-replconf")
    send_command(primary, "CLIENT", "KILL", "TYPE", "replica")
    time.sleep(UNSENT_SECONDS)
