"""Which node of a cluster has a shard, and what does each answer or error teach about that?

Nothing here does I/O: both executors ask, and tell what they have met. The driver's own client for
clusters is not used. It follows ASK, and so would run a script on the half of a shard that has
moved, and it sends a script again whose reply is late.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import redis
from redis.crc import key_slot

from groupqueue.exceptions import GroupQueueError, ServerRefused, ServerUnavailable
from groupqueue.transport.driver.client_conversion import OF_THE_POOL, is_cluster, node_twin
from groupqueue.transport.errors import (
    ANY,
    ASK,
    MOVED,
    NotReached,
    is_silence,
    of_searching,
    translated,
)

Address = tuple[str, int]

SLOTS = ("CLUSTER", "SLOTS")
# Nodes that have not agreed yet send a call to and fro.
MOST_REDIRECTIONS = 5
NO_AGREEMENT = "Redis is not available: the nodes of the cluster disagree on which has the shard"
# However many calls wait for a new primary, a process asks for it only so often.
LOOK_EVERY_SECONDS = 0.1
# After so long, the nodes that have not been asked are left to the next search.
SEARCH_SECONDS = 1.0


class Cluster:
    """Where a cluster is, and what is known of its slots.

    Transports, threads and event loops share it without a lock: a node refuses a call for a slot
    that it does not have, so outdated knowledge costs a round trip and nothing else.
    """

    def __init__(
        self,
        model: redis.Redis,
        seeds: Sequence[Address],
        remap: Callable[[Address], Address] | None = None,
    ) -> None:
        """`model` has the options of all connections; `seeds` are the nodes to begin with.

        `remap` turns an address that the cluster announces into one that leads there from here.
        """
        self.model = model
        self.seeds = tuple(seeds)
        self.addresses = frozenset(seeds)
        """All nodes that can be asked, replicas too."""
        self._remap = remap
        self._ranges: list[tuple[range, Address | None]] = []
        self._primaries: dict[str, Address | None] = {}
        self._failed_at: dict[Address, float] = {}
        """The nodes that have not answered since they failed."""
        self._looked_at = -math.inf

    def client_at(self, address: Address) -> redis.Redis:
        """Return a client of one node."""
        pool = self.model.connection_pool
        kwargs = {**pool.connection_kwargs, "host": address[0], "port": address[1]}
        kwargs = {name: kwargs[name] for name in kwargs if not name.startswith(OF_THE_POOL)}
        return redis.Redis(connection_pool=redis.ConnectionPool(pool.connection_class, **kwargs))

    def trusted_primary(self, prefix: str, *, anew: bool = False) -> Address | None:
        """Return where a shard's calls go; None if the caller is to make a `Search` first."""
        primary = self.primary(prefix)
        if anew or primary is None or primary in self._failed_at:
            now = time.monotonic()
            if now - self._looked_at >= LOOK_EVERY_SECONDS:
                self._looked_at = now
                return None
        return primary

    def primary(self, prefix: str) -> Address | None:
        """Return the node that was last said to have a shard."""
        primaries = self._primaries
        if prefix not in primaries:
            slot = key_slot(prefix.encode())
            primaries.update((prefix, node) for slots, node in self._ranges if slot in slots)
        return primaries.get(prefix)

    def primaries(self) -> set[Address]:
        """Return the nodes that were last said to have slots."""
        return {address for _, address in self._ranges if address}

    def has_unknown_endpoint(self, prefix: str) -> bool:
        """Return whether the shard's primary was announced without an address."""
        return self.primary(prefix) is None and prefix in self._primaries

    def informants(self) -> list[Address]:
        """Return all nodes in the order to ask them: by chance, but the latest to fail last."""
        shuffled = random.SystemRandom().sample(list(self.addresses), len(self.addresses))
        return sorted(shuffled, key=lambda address: self._failed_at.get(address, -math.inf))

    def learn(self, asked: Address, reply: Any) -> None:
        """Take a node's answer to SLOTS for the truth, unless the node is part of no cluster."""
        ranges, addresses = [], set(self.seeds)
        for first, last, *nodes in reply:
            found = [self._announced(asked, (host or b"").decode(), at) for host, at, *_ in nodes]
            ranges.append((range(first, last + 1), found[0]))
            addresses.update(filter(None, found))
        if ranges:
            self._ranges, self._primaries, self.addresses = ranges, {}, frozenset(addresses)

    def note_failure(self, address: Address, error: Exception) -> None:
        """Have others asked about the shards of a node that is away, until it answers again."""
        if isinstance(translated(error), ServerUnavailable):
            self._failed_at[address] = time.monotonic()

    @contextmanager
    def visiting(self, address: Address, prefix: str) -> Iterator[None]:
        """Learn from a command to a node. MOVED is swallowed: the caller sends it once more."""
        try:
            yield
        except MOVED as moved:  # First: to the driver it is a kind of ASK.
            primary = self._primaries[prefix] = self._announced(address, moved.host, moved.port)
            if primary and primary not in self.addresses:
                self._failed_at[primary] = -math.inf  # A search is to find its replicas, too.
        except ASK as error:
            # Neither node has the whole shard. This one says MOVED when the other has.
            text = f"Redis is not available: the slot of {prefix} is moving to another node"
            raise NotReached(text) from error
        except ANY as error:
            self.note_failure(address, error)
            raise
        else:
            self._failed_at.pop(address, None)

    def _announced(self, by: Address, host: str, port: int) -> Address | None:
        # "?" is an unknown node. Only an empty endpoint means the host that was asked.
        if host == "?":
            return None
        address = (host.strip("[]") or by[0], port)
        host, port = self._remap(address) if self._remap else address
        return host, int(port)


class Search:
    """One search for a shard's primary: iterating gives the nodes to ask, until one has told."""

    def __init__(self, cluster: Cluster, prefix: str, is_frozen: Callable[[Address], bool]) -> None:
        self._cluster = cluster
        self._prefix = prefix
        self._is_frozen = is_frozen
        self._error: Exception | None = None

    def __iter__(self) -> Iterator[tuple[Address, bool]]:
        """Yield each node to ask, and whether to use the short discovery timeout."""
        nodes = [node for node in self._cluster.informants() if not self._is_frozen(node)]
        if not nodes:
            self._error = redis.TimeoutError("no node of the cluster responds")
        deadline, is_quick = time.monotonic() + SEARCH_SECONDS, len(nodes) > 1
        slow_node = None
        for address in nodes:
            yield address, is_quick
            if self._error is None and self._cluster.primary(self._prefix):
                return
            if is_quick and is_silence(self._error):
                slow_node = slow_node or address
            if time.monotonic() >= deadline:
                break
        if slow_node:  # The short timeout may be too short for this network.
            yield slow_node, False

    @contextmanager
    def asking(self, address: Address) -> Iterator[None]:
        """Let the search go on if a node does not tell."""
        self._error = None
        try:
            with self._cluster.visiting(address, self._prefix):
                yield
        except ANY as error:
            self._error = error

    def result(self) -> Address:
        """Return the primary, or else the last one known; raises NotReached and ServerRefused."""
        if primary := self._cluster.primary(self._prefix):
            return primary
        raise self._failure() from self._error

    def _failure(self) -> GroupQueueError:
        if self._cluster.has_unknown_endpoint(self._prefix):
            return NotReached(
                f"Redis is not available: the primary of {self._prefix} has the unknown endpoint"
                " '?'. Set cluster-announce-hostname on every node, or change"
                " cluster-preferred-endpoint-type"
            )
        if self._error is None:
            return NotReached(f"Redis is not available: no node has the slot of {self._prefix}")
        if "cluster support disabled" in str(self._error):
            return ServerRefused(
                "the server is not part of a cluster: write redis:// or rediss:// in CONNECTION"
            )
        return of_searching(self._error)


def cluster_of(client: Any) -> Cluster | None:
    """Return the cluster that a driver's RedisCluster leads to; None for other clients."""
    if isinstance(client, Cluster):
        return client
    if not is_cluster(client):
        return None
    manager = client.nodes_manager
    # The manager replaces the nodes that it was given, whose names may outlast all addresses.
    nodes = getattr(client, "startup_nodes", None) or manager.startup_nodes.values()
    seeds = sorted({(node.host, int(node.port)) for node in nodes})
    cluster = Cluster(node_twin(client), seeds, manager.address_remap)
    cluster.addresses |= {(node.host, int(node.port)) for node in client.get_nodes()}
    return cluster


def shown(address: Address) -> str:
    """Return an address as a URL has it."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
