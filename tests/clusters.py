"""How does a test get a real cluster on loopback, move its slots, and have replicas take over?"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import redis
from redis.crc import key_slot

from tests.servers import DEADLINE_SECONDS, Kind, Server, free_port, start_server, wait_until

SLOTS = 16384
HOST = "127.0.0.1"


def send_command(server: Server, *command: object) -> Any:
    """Send a server one command; return its reply as it comes."""
    connection = redis.Connection(HOST, server.port, protocol=2, socket_timeout=DEADLINE_SECONDS)
    try:
        connection.send_command(*command)
        return connection.read_response()
    finally:
        connection.disconnect()


def is_in_sync(replica: Server) -> bool:
    """Say whether a server is a replica that has its primary's data."""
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
    """Run a cluster with so many replicas of each primary; its start takes two seconds or three."""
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
            words = [word for name, value in options.items() for word in (f"--{name}", str(value))]
            home = directory / f"node-{number}"
            cluster.nodes.append(start_server(kind, home, extra_args=[*words, *extra_args]))
        cluster.form(primaries)
        yield cluster
    finally:
        for node in (*cluster.nodes, *cluster.away):
            node.kill()


class Cluster:
    """The nodes of a cluster, and what an operator or bad luck does to a shard's."""

    def __init__(self) -> None:
        self.nodes: list[Server] = []
        self.away: list[Server] = []

    @property
    def url(self) -> str:
        """A CONNECTION that names one node: the others have to be found."""
        return f"redis+cluster://{HOST}:{self.nodes[0].port}"

    def form(self, primaries: int) -> None:
        """Share the slots out over the first nodes, and let the others replicate them."""
        for number, node in enumerate(self.nodes):
            send_command(node, "CLUSTER", "SET-CONFIG-EPOCH", number + 1)
            if number < primaries:
                first, end = (SLOTS * part // primaries for part in (number, number + 1))
                send_command(node, "CLUSTER", "ADDSLOTSRANGE", first, end - 1)
        for node, other in itertools.permutations(self.nodes, 2):
            bus = send_command(other, "CONFIG", "GET", "cluster-port")[1]
            send_command(node, "CLUSTER", "MEET", HOST, other.port, bus)
        names = [_name(node) for node in self.nodes]
        wait_until(
            lambda: all(
                n in send_command(node, "CLUSTER", "NODES") for node in self.nodes for n in names
            ),
            "the nodes to know each other",
        )
        for number, node in enumerate(self.nodes[primaries:]):
            send_command(node, "CLUSTER", "REPLICATE", names[number % primaries])
        self.wait_until_stable()

    def wait_until_stable(self) -> None:
        """Return once all nodes serve and agree on slots and replicas."""

        def is_settled() -> bool:
            views = [_view(node) for node in self.nodes]
            listed = {port for _, primary, replicas in views[0] for port in (primary, *replicas)}
            return (
                all(view == views[0] for view in views)
                and listed >= {node.port for node in self.nodes}
                and all(b"state:ok" in send_command(node, "CLUSTER", "INFO") for node in self.nodes)
                and all(map(is_in_sync, set(self.nodes) - set(self.primaries())))
            )

        wait_until(is_settled, "the cluster to be of one mind")

    def primaries(self) -> list[Server]:
        """Return the nodes that take themselves for primaries."""
        return [node for node in self.nodes if send_command(node, "ROLE")[0] == b"master"]

    def get_primary(self, prefix: str) -> Server:
        """Return the node that has a shard."""
        return self._nodes_of(prefix)[0]

    def get_replica(self, prefix: str) -> Server:
        """Return a replica of it."""
        return self._nodes_of(prefix)[1]

    @contextlib.contextmanager
    def moving(self, prefix: str) -> Iterator[None]:
        """Move a shard's slot key by key; within the block half of its keys have moved."""
        slot, (source, target) = key_slot(prefix.encode()), self._way(prefix)
        send_command(target, "CLUSTER", "SETSLOT", slot, "IMPORTING", _name(source))
        send_command(source, "CLUSTER", "SETSLOT", slot, "MIGRATING", _name(target))

        def move(most: int) -> bool:
            if keys := send_command(source, "CLUSTER", "GETKEYSINSLOT", slot, most):
                send_command(source, "MIGRATE", HOST, target.port, "", 0, 60_000, "KEYS", *keys)
            return bool(keys)

        move(send_command(source, "CLUSTER", "COUNTKEYSINSLOT", slot) // 2)
        try:
            yield
        finally:
            while move(10):
                pass
            for node in dict.fromkeys((target, source, *self.primaries())):
                send_command(node, "CLUSTER", "SETSLOT", slot, "NODE", _name(target))
            self.wait_until_stable()

    @property
    def moves_atomically(self) -> bool:
        """Whether the servers can move a slot as a whole."""
        return self._knows("cluster|migrateslots") or self._knows("cluster|migration")

    def move_atomically(self, prefix: str) -> None:
        """Move a shard's slot as a whole."""
        slot, (source, target) = key_slot(prefix.encode()), self._way(prefix)
        if self._knows("cluster|migrateslots"):
            send_command(
                source, "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", _name(target)
            )
        else:
            send_command(target, "CLUSTER", "MIGRATION", "IMPORT", slot, slot)
        self.wait_for_new_primary(prefix, source)

    def fail_over(self, prefix: str, *how: str) -> None:
        """Have a replica take over from a shard's primary; `how` is such as TAKEOVER."""
        former = self.get_primary(prefix)
        send_command(self.get_replica(prefix), "CLUSTER", "FAILOVER", *how)
        self.wait_for_new_primary(prefix, former)

    @contextlib.contextmanager
    def without(self, node: Server, *, hangs: bool = False) -> Iterator[None]:
        """Kill a node, or let it hang; it comes back after the block."""
        self.nodes.remove(node)
        self.away.append(node)
        (node.pause if hangs else node.kill)()
        yield
        (node.resume if hangs else node.start)()
        self.away.remove(node)
        self.nodes.append(node)
        self.wait_until_stable()

    def wait_for_new_primary(self, prefix: str, former: Server) -> None:
        """Return once all nodes know that a shard has left its former primary."""
        wait_until(lambda: self.get_primary(prefix) is not former, f"another primary of {prefix}")
        self.wait_until_stable()

    def _nodes_of(self, prefix: str) -> list[Server]:
        slot = key_slot(prefix.encode())
        by_port = {node.port: node for node in (*self.nodes, *self.away)}
        [ports] = [(first, *rest) for slots, first, rest in _view(self.nodes[0]) if slot in slots]
        return [by_port[port] for port in ports]

    def _way(self, prefix: str) -> tuple[Server, Server]:
        source = self.get_primary(prefix)
        return source, next(node for node in self.primaries() if node is not source)

    def _knows(self, command: str) -> bool:
        return send_command(self.nodes[0], "COMMAND", "INFO", command) != [None]


def _name(node: Server) -> bytes:
    return send_command(node, "CLUSTER", "MYID")


def _view(node: Server) -> set[tuple[range, int, frozenset[int]]]:
    """Return slots, and the ports of their primary and its replicas, as a node sees them."""
    return {
        (range(first, last + 1), primary[1], frozenset(replica[1] for replica in replicas))
        for first, last, primary, *replicas in send_command(node, "CLUSTER", "SLOTS")
    }
