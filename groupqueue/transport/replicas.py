"""Discover the replicas of shards, and wait for them while resharding."""

from __future__ import annotations

import dataclasses
import math
import re
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

import redis

from groupqueue.core.calls import Call
from groupqueue.core.resharding import ReplicasUnavailable
from groupqueue.exceptions import NotConfirmed, ServerUnavailable
from groupqueue.transport.clients import has_sentinels, is_fake
from groupqueue.transport.errors import ANY, NOT_TOLD, NotReached, translated
from groupqueue.transport.redis import RedisTransport

T = TypeVar("T")

RECOUNT_SECONDS = 1.0
RETRY_PAUSE_SECONDS = 0.1


class ReplicaWaiter:
    """Performs the calls of a resharding run, retrying each until replicas acknowledge it."""

    def __init__(
        self, transport: RedisTransport, timeout_seconds: float, report: Callable[[str], None]
    ) -> None:
        self._transport = transport
        self._timeout_seconds = timeout_seconds
        self._report = report
        self._online: dict[str, int] = {}
        self._counted_at: dict[str, float] = {}

    def has_replicas(self, prefix: str) -> bool:
        """Return whether a shard has a replica, connected or not, or CONFIRM requires one.

        Raises:
            ReplicasUnavailable: If the server refuses to say.
            ServerUnavailable: If the server or all Sentinels cannot be reached.
        """
        if self._transport.confirm:
            return True
        client = self._transport.client_of(prefix)
        if is_fake(client):
            return False
        try:
            if self._transport.cluster:
                return _cluster_knows_replica(client)
            if has_sentinels(client) and _sentinel_knows_replica(client):
                return True
            return bool(_replication_info(client).get("connected_slaves"))
        except NOT_TOLD as error:
            message = f"cannot determine whether {prefix} has replicas: {error}"
            raise ReplicasUnavailable(message) from error
        except ANY as error:
            raise translated(error) from error

    def perform(self, call: Call[T]) -> T:
        """Perform a repeatable call. If it requires any replica, wait for all that are online.

        Any of them could be promoted. The whole call is retried, not just WAIT, because a new
        primary would acknowledge a WAIT without having the call's writes.

        Raises:
            ReplicasUnavailable: If too few replicas acknowledge the call within the timeout.
        """
        if not call.replicas:
            return self.perform_without_waiting(call)
        deadline = time.monotonic() + self._timeout_seconds
        while True:
            required = max(call.replicas, self._transport.confirm, self._count_online(call.prefix))
            try:
                return self._transport.perform(dataclasses.replace(call, replicas=required))
            except NotConfirmed as error:
                status = f"waiting for the replicas of {call.prefix}: {error.reason}"
                if time.monotonic() >= deadline:
                    raise ReplicasUnavailable(f"timed out {status}") from error
            self._report(status)
            time.sleep(RETRY_PAUSE_SECONDS)
            self._recount(call.prefix, minimum=0)

    def perform_without_waiting(self, call: Call[T]) -> T:
        """Perform a call, ignoring both the replicas that it requires and CONFIRM."""
        return self._transport.perform(dataclasses.replace(call, replicas=0, confirmed=False))

    def _count_online(self, prefix: str) -> int:
        if time.monotonic() - self._counted_at.get(prefix, -math.inf) >= RECOUNT_SECONDS:
            # Only a failed wait lowers the count: a replica that has just disconnected may have
            # been promoted, while the former primary still serves the others.
            self._recount(prefix, minimum=self._online.get(prefix, 0))
        return self._online.get(prefix, 0)

    def _recount(self, prefix: str, *, minimum: int) -> None:
        # On an error the last count stays, and the next call waits for the failover.
        with suppress(ServerUnavailable, *ANY):
            info = _replication_info(self._transport.client_of(prefix))
            replicas = [info[name] for name in info if re.fullmatch(r"slave\d+", name)]
            online = sum(replica.get("state") == "online" for replica in replicas)
            self._online[prefix] = max(minimum, online)
        self._counted_at[prefix] = time.monotonic()


def _replication_info(client: redis.Redis) -> Any:
    return client.info("replication")


def _cluster_knows_replica(client: redis.Redis) -> bool:
    try:
        # Unlike CLUSTER SLOTS, this lists replicas that have failed or never synced.
        reply = client.execute_command("CLUSTER", "NODES")
    except NOT_TOLD:
        # A primary keeps its backlog for an hour, by default, after the last replica has left.
        info = _replication_info(client)
        return bool(info.get("connected_slaves") or info.get("repl_backlog_active"))
    nodes = [line.split()[:4] for line in reply.splitlines() if line]
    # The node itself is a replica if it has just been demoted.
    own_ids = {
        primary_id if b"slave" in flags else node_id
        for node_id, _, flags, primary_id in nodes
        if b"myself" in flags
    }
    if any(primary_id in own_ids for *_, primary_id in nodes):
        return True
    with suppress(NOT_TOLD):  # A new replica connects before gossip announces it.
        return bool(_replication_info(client).get("connected_slaves"))
    return False


def _sentinel_knows_replica(client: redis.Redis) -> bool:
    pool: Any = client.connection_pool
    counts = []
    for sentinel in pool.sentinel_manager.sentinels:
        with suppress(KeyError, *ANY):
            counts.append(int(sentinel.sentinel_masters()[pool.service_name]["num-slaves"]))
    if not counts:
        raise NotReached(f"no Sentinel reported the replicas of {pool.service_name!r}")
    return any(counts)
