"""Track which cluster node serves each shard.

This module does no I/O: the transports send the commands and report the results. redis-py's cluster
client is not used, because it follows ASK redirects, which would run a script on a partly migrated
shard, and because it resends a script after a timeout.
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
from groupqueue.transport.driver.sync_async_conversion import (
    POOL_OPTION_PREFIXES,
    is_cluster,
    to_node_client,
)
from groupqueue.transport.error_translation import (
    ASK,
    DRIVER_ERRORS,
    MOVED,
    CommandNotExecuted,
    is_timeout,
    translate_discovery_error,
    translate_error,
)

Address = tuple[str, int]

CLUSTER_SLOTS = ("CLUSTER", "SLOTS")
# Nodes with inconsistent slot maps can redirect a call back and forth.
MAX_REDIRECTS = 5
TOO_MANY_REDIRECTS = (
    "Redis is not available: the cluster nodes disagree about which node owns the shard"
)
# The minimum time between slot map refreshes, however many calls are waiting for a new primary.
REFRESH_INTERVAL_SECONDS = 0.1
# After this long, the remaining nodes are left for the next search.
SEARCH_TIMEOUT_SECONDS = 1.0


class Cluster:
    """A cluster's node addresses and cached slot map.

    Transports, threads and event loops share it without a lock. A node rejects calls for slots that
    it doesn't own, so a stale map only costs a round trip.
    """

    def __init__(
        self,
        template: redis.Redis,
        seeds: Sequence[Address],
        remap: Callable[[Address], Address] | None = None,
    ) -> None:
        """Start with an empty slot map.

        Args:
            template: A client whose connection options are used for every node.
            seeds: The startup nodes.
            remap: Translates an address announced by the cluster into one reachable from here.
        """
        self.template = template
        self.seeds = tuple(seeds)
        self.addresses = frozenset(seeds)
        """All known nodes, including replicas."""
        self._remap = remap
        self._ranges: list[tuple[range, Address | None]] = []
        self._primaries: dict[str, Address | None] = {}
        self._failed_at: dict[Address, float] = {}
        """The time of each node's last failure, until the node responds again."""
        self._refreshed_at = -math.inf

    def client_at(self, address: Address) -> redis.Redis:
        """Return a client for a single node."""
        pool = self.template.connection_pool
        kwargs = {**pool.connection_kwargs, "host": address[0], "port": address[1]}
        kwargs = {
            name: kwargs[name] for name in kwargs if not name.startswith(POOL_OPTION_PREFIXES)
        }
        return redis.Redis(connection_pool=redis.ConnectionPool(pool.connection_class, **kwargs))

    def cached_primary(self, prefix: str, *, refresh: bool = False) -> Address | None:
        """Return a shard's cached primary, or None if the slot map should be refreshed first."""
        primary = self.primary(prefix)
        if refresh or primary is None or primary in self._failed_at:
            now = time.monotonic()
            if now - self._refreshed_at >= REFRESH_INTERVAL_SECONDS:
                self._refreshed_at = now
                return None
        return primary

    def primary(self, prefix: str) -> Address | None:
        """Return a shard's last known primary."""
        primaries = self._primaries
        if prefix not in primaries:
            slot = key_slot(prefix.encode())
            primaries.update((prefix, node) for slots, node in self._ranges if slot in slots)
        return primaries.get(prefix)

    def primaries(self) -> set[Address]:
        """Return all known primaries that own slots."""
        return {address for _, address in self._ranges if address}

    def has_unknown_endpoint(self, prefix: str) -> bool:
        """Return whether the shard's primary was announced without an address."""
        return self.primary(prefix) is None and prefix in self._primaries

    def discovery_order(self) -> list[Address]:
        """Return all nodes in random order, with the most recently failed ones last."""
        shuffled = random.SystemRandom().sample(list(self.addresses), len(self.addresses))
        return sorted(shuffled, key=lambda address: self._failed_at.get(address, -math.inf))

    def update_slots(self, source: Address, reply: Any) -> None:
        """Replace the slot map with a CLUSTER SLOTS reply, unless the reply is empty."""
        ranges, addresses = [], set(self.seeds)
        for first, last, *nodes in reply:
            endpoints = [
                self._resolve_endpoint(source, (host or b"").decode(), port)
                for host, port, *_ in nodes
            ]
            ranges.append((range(first, last + 1), endpoints[0]))
            addresses.update(filter(None, endpoints))
        if ranges:
            self._ranges, self._primaries, self.addresses = ranges, {}, frozenset(addresses)

    def record_failure(self, address: Address, error: Exception) -> None:
        """Mark a node as unavailable, so that calls to its shards refresh the slot map."""
        if isinstance(translate_error(error), ServerUnavailable):
            self._failed_at[address] = time.monotonic()

    @contextmanager
    def track_command(self, address: Address, prefix: str) -> Iterator[None]:
        """Record the outcome of the command that is sent inside the block.

        A MOVED error is suppressed, and the caller must then send the command again.
        """
        try:
            yield
        except MOVED as moved:  # Must come first: MovedError is a subclass of AskError.
            primary = self._primaries[prefix] = self._resolve_endpoint(
                address, moved.host, moved.port
            )
            if primary and primary not in self.addresses:
                self._failed_at[primary] = -math.inf  # Force a refresh to discover its replicas.
        except ASK as error:
            # Neither node has the whole shard. This one replies MOVED once the migration ends.
            text = f"Redis is not available: the hash slot of {prefix} is moving to another node"
            raise CommandNotExecuted(text) from error
        except DRIVER_ERRORS as error:
            self.record_failure(address, error)
            raise
        else:
            self._failed_at.pop(address, None)

    def _resolve_endpoint(self, source: Address, host: str, port: int) -> Address | None:
        # "?" is an unknown node. Only an empty endpoint means the host that was queried.
        if host == "?":
            return None
        address = (host.strip("[]") or source[0], port)
        host, port = self._remap(address) if self._remap else address
        return host, int(port)


class PrimarySearch:
    """A search for a shard's primary. It yields the nodes to query until the primary is found."""

    def __init__(self, cluster: Cluster, prefix: str, is_frozen: Callable[[Address], bool]) -> None:
        self._cluster = cluster
        self._prefix = prefix
        self._is_frozen = is_frozen
        self._error: Exception | None = None

    def __iter__(self) -> Iterator[tuple[Address, bool]]:
        """Yield each node to query, and whether to use the short discovery timeout."""
        nodes = [node for node in self._cluster.discovery_order() if not self._is_frozen(node)]
        if not nodes:
            self._error = redis.TimeoutError("no cluster node is responding")
        deadline, use_short_timeout = time.monotonic() + SEARCH_TIMEOUT_SECONDS, len(nodes) > 1
        slow_node = None
        for address in nodes:
            yield address, use_short_timeout
            if self._error is None and self._cluster.primary(self._prefix):
                return
            if use_short_timeout and is_timeout(self._error):
                slow_node = slow_node or address
            if time.monotonic() >= deadline:
                break
        if slow_node:  # The short timeout may be too short for this network.
            yield slow_node, False

    @contextmanager
    def track_query(self, address: Address) -> Iterator[None]:
        """Record and suppress a node's error, so that the search continues with the next node."""
        self._error = None
        try:
            with self._cluster.track_command(address, self._prefix):
                yield
        except DRIVER_ERRORS as error:
            self._error = error

    def result(self) -> Address:
        """Return the last known primary.

        Raise CommandNotExecuted or ServerRefused if there is none.
        """
        if primary := self._cluster.primary(self._prefix):
            return primary
        raise self._build_error() from self._error

    def _build_error(self) -> GroupQueueError:
        if self._cluster.has_unknown_endpoint(self._prefix):
            return CommandNotExecuted(
                f"Redis is not available: the cluster reports no endpoint for {self._prefix}."
                " Set cluster-announce-hostname on every node, or change"
                " cluster-preferred-endpoint-type"
            )
        if self._error is None:
            return CommandNotExecuted(
                f"Redis is not available: no node serves the hash slot of {self._prefix}"
            )
        if "cluster support disabled" in str(self._error):
            return ServerRefused(
                "the server is not part of a cluster: use redis:// or rediss:// in CONNECTION"
            )
        return translate_discovery_error(self._error)


def get_cluster(client: Any) -> Cluster | None:
    """Return a `Cluster` for a RedisCluster client, or None for any other client."""
    if isinstance(client, Cluster):
        return client
    if not is_cluster(client):
        return None
    manager = client.nodes_manager
    # Prefer the configured startup nodes. The manager replaces them with announced addresses, which
    # may change while the configured host names stay valid.
    nodes = getattr(client, "startup_nodes", None) or manager.startup_nodes.values()
    seeds = sorted({(node.host, int(node.port)) for node in nodes})
    cluster = Cluster(to_node_client(client), seeds, manager.address_remap)
    cluster.addresses |= {(node.host, int(node.port)) for node in client.get_nodes()}
    return cluster


def format_address(address: Address) -> str:
    """Format an address as host:port, with brackets around an IPv6 host."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
