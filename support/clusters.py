"""Run a local Redis Cluster, migrate its slots and trigger failovers."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import redis
from redis.crc import key_slot

from support.servers import DEADLINE_SECONDS, Kind, Server, free_port, start_server, wait_until

SLOTS = 16384
HOST = "127.0.0.1"


def send_command(server: Server, *command: object) -> Any:
    """Send a command and return the raw reply."""
    connection = redis.Connection(HOST, server.port, protocol=2, socket_timeout=DEADLINE_SECONDS)
    try:
        connection.send_command(*command)
        return connection.read_response()
    finally:
        connection.disconnect()


def is_in_sync(replica: Server) -> bool:
    """Return whether a replica has finished syncing with its primary."""
    return b"master_link_status:up" in send_command(replica, "INFO", "replication")


@contextlib.contextmanager
def running_cluster(
    kind: Kind,
    directory: Path,
    *,
    primaries: int = 3,
    replicas: int = 0,
    node_timeout_ms: int = 60_000,
    extra_args: Sequence[str] = (),
) -> Iterator[Cluster]:
    """Run a cluster with `replicas` replicas per primary. Startup takes two to three seconds."""
    cluster = Cluster()
    try:
        for number in range(primaries * (1 + replicas)):
            options = {
                "cluster-enabled": "yes",
                "cluster-port": free_port(),
                "cluster-node-timeout": node_timeout_ms,
                "cluster-allow-replica-migration": "no",
                "cluster-replica-validity-factor": 0,
                "cluster-require-full-coverage": "no",
                "repl-diskless-sync-delay": 0,
                "repl-ping-replica-period": 1,
            }
            args = [arg for name, value in options.items() for arg in (f"--{name}", str(value))]
            node_directory = directory / f"node-{number}"
            cluster.nodes.append(
                start_server(kind, node_directory, extra_args=[*args, *extra_args])
            )
        cluster.form(primaries)
        yield cluster
    finally:
        for node in (*cluster.nodes, *cluster.offline):
            node.kill()


class Cluster:
    """A running cluster, with methods for maintenance operations and fault injection."""

    def __init__(self) -> None:
        self.nodes: list[Server] = []
        self.offline: list[Server] = []

    @property
    def url(self) -> str:
        """A CONNECTION URL with one seed node, so that clients must discover the other nodes."""
        return f"redis+cluster://{HOST}:{self.nodes[0].port}"

    def form(self, primaries: int) -> None:
        """Assign the slots to the first `primaries` nodes and make the rest their replicas."""
        for number, node in enumerate(self.nodes):
            send_command(node, "CLUSTER", "SET-CONFIG-EPOCH", number + 1)
            if number < primaries:
                first, end = (SLOTS * part // primaries for part in (number, number + 1))
                send_command(node, "CLUSTER", "ADDSLOTSRANGE", first, end - 1)
        for node, other in itertools.permutations(self.nodes, 2):
            bus = send_command(other, "CONFIG", "GET", "cluster-port")[1]
            send_command(node, "CLUSTER", "MEET", HOST, other.port, bus)
        node_ids = [_node_id(node) for node in self.nodes]
        wait_until(
            lambda: all(
                n in send_command(node, "CLUSTER", "NODES") for node in self.nodes for n in node_ids
            ),
            "the nodes to discover each other",
        )
        for number, node in enumerate(self.nodes[primaries:]):
            send_command(node, "CLUSTER", "REPLICATE", node_ids[number % primaries])
        self.wait_until_stable()

    def wait_until_stable(self) -> None:
        """Wait until all nodes are healthy and agree on the topology."""

        def is_stable() -> bool:
            slot_maps = [_slot_map(node) for node in self.nodes]
            listed = {
                port for _, primary, replicas in slot_maps[0] for port in (primary, *replicas)
            }
            return (
                all(slot_map == slot_maps[0] for slot_map in slot_maps)
                and listed >= {node.port for node in self.nodes}
                and all(b"state:ok" in send_command(node, "CLUSTER", "INFO") for node in self.nodes)
                and all(map(is_in_sync, set(self.nodes) - set(self.primaries())))
            )

        wait_until(is_stable, "the cluster to converge")

    def primaries(self) -> list[Server]:
        """Return the nodes that report the primary role."""
        return [node for node in self.nodes if send_command(node, "ROLE")[0] == b"master"]

    def get_primary(self, prefix: str) -> Server:
        """Return the primary that serves a shard."""
        return self._get_nodes(prefix)[0]

    def get_replica(self, prefix: str) -> Server:
        """Return a replica of a shard's primary."""
        return self._get_nodes(prefix)[1]

    @contextlib.contextmanager
    def moving(self, prefix: str) -> Iterator[None]:
        """Migrate a shard's slot key by key, pausing halfway to run the `with` block."""
        slot, (source, target) = key_slot(prefix.encode()), self._pick_source_and_target(prefix)
        send_command(target, "CLUSTER", "SETSLOT", slot, "IMPORTING", _node_id(source))
        send_command(source, "CLUSTER", "SETSLOT", slot, "MIGRATING", _node_id(target))

        def move(count: int) -> bool:
            if keys := send_command(source, "CLUSTER", "GETKEYSINSLOT", slot, count):
                send_command(source, "MIGRATE", HOST, target.port, "", 0, 60_000, "KEYS", *keys)
            return bool(keys)

        move(send_command(source, "CLUSTER", "COUNTKEYSINSLOT", slot) // 2)
        try:
            yield
        finally:
            while move(10):
                pass
            for node in dict.fromkeys((target, source, *self.primaries())):
                send_command(node, "CLUSTER", "SETSLOT", slot, "NODE", _node_id(target))
            self.wait_until_stable()

    @property
    def moves_atomically(self) -> bool:
        """Whether the servers support atomic slot migration."""
        return self._supports("cluster|migrateslots") or self._supports("cluster|migration")

    def move_atomically(self, prefix: str) -> None:
        """Migrate a shard's slot atomically."""
        slot, (source, target) = key_slot(prefix.encode()), self._pick_source_and_target(prefix)
        if self._supports("cluster|migrateslots"):
            send_command(
                source,
                "CLUSTER",
                "MIGRATESLOTS",
                "SLOTSRANGE",
                slot,
                slot,
                "NODE",
                _node_id(target),
            )
        else:
            send_command(target, "CLUSTER", "MIGRATION", "IMPORT", slot, slot)
        self.wait_for_new_primary(prefix, source)

    def fail_over(self, prefix: str, *options: str) -> None:
        """Promote a shard's replica, passing `options` such as TAKEOVER to CLUSTER FAILOVER."""
        previous = self.get_primary(prefix)
        send_command(self.get_replica(prefix), "CLUSTER", "FAILOVER", *options)
        self.wait_for_new_primary(prefix, previous)

    @contextlib.contextmanager
    def without(self, node: Server, *, hangs: bool = False) -> Iterator[None]:
        """Kill or suspend a node for the duration of the block."""
        self.nodes.remove(node)
        self.offline.append(node)
        (node.pause if hangs else node.kill)()
        yield
        (node.resume if hangs else node.start)()
        self.offline.remove(node)
        self.nodes.append(node)
        self.wait_until_stable()

    def wait_for_new_primary(self, prefix: str, previous: Server) -> None:
        """Wait until all nodes agree that a shard has a new primary."""
        wait_until(lambda: self.get_primary(prefix) is not previous, f"another primary of {prefix}")
        self.wait_until_stable()

    def _get_nodes(self, prefix: str) -> list[Server]:
        slot = key_slot(prefix.encode())
        by_port = {node.port: node for node in (*self.nodes, *self.offline)}
        [ports] = [
            (first, *rest) for slots, first, rest in _slot_map(self.nodes[0]) if slot in slots
        ]
        return [by_port[port] for port in ports]

    def _pick_source_and_target(self, prefix: str) -> tuple[Server, Server]:
        source = self.get_primary(prefix)
        return source, next(node for node in self.primaries() if node is not source)

    def _supports(self, command: str) -> bool:
        return send_command(self.nodes[0], "COMMAND", "INFO", command) != [None]


def _node_id(node: Server) -> bytes:
    return send_command(node, "CLUSTER", "MYID")


def _slot_map(node: Server) -> set[tuple[range, int, frozenset[int]]]:
    """Return a node's view of the slot ranges, with the ports of their primaries and replicas."""
    return {
        (range(first, last + 1), primary[1], frozenset(replica[1] for replica in replicas))
        for first, last, primary, *replicas in send_command(node, "CLUSTER", "SLOTS")
    }
