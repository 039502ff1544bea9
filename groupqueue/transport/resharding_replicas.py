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

from groupqueue.core.calls import ScriptCall
from groupqueue.core.operations.resharding import ReplicasUnavailable
from groupqueue.exceptions import NotConfirmed, ServerUnavailable
from groupqueue.transport.driver import write_confirmation
from groupqueue.transport.driver.client_cloning import is_fake
from groupqueue.transport.driver.cluster_routing import Address
from groupqueue.transport.driver.sentinel_monitor import get_monitor
from groupqueue.transport.error_translation import DRIVER_ERRORS, RESPONSE_ERROR, translate_error
from groupqueue.transport.redis import RedisTransport

T = TypeVar("T")

RECOUNT_SECONDS = 1.0
RETRY_PAUSE_SECONDS = 0.1
SENTINEL_WAIT_SECONDS = 5.0


class ReplicaWaiter:
    """Performs the script calls for resharding, retrying each until replicas acknowledge it."""

    def __init__(
        self, transport: RedisTransport, timeout_seconds: float, report: Callable[[str], None]
    ) -> None:
        self._transport = transport
        self._timeout_seconds = timeout_seconds
        self._report = report
        # These three are keyed by a primary's address, or by None outside a cluster.
        self._is_replicated: dict[Address | None, bool] = {}
        self._online_replicas: dict[Address | None, int] = {}
        self._counted_at: dict[Address | None, float] = {}
        self._sentinels = None if transport.cluster else get_monitor(transport.client)
        self._epoch: int | None = None
        """The Sentinels' failover counter at the last check, or None if it was uncertain."""

    def has_replicas(self, prefix: str) -> bool:
        """Return whether a shard has a replica (even if disconnected) or CONFIRM is set.

        Raises:
            ReplicasUnavailable: If the server rejects the query.
            ServerUnavailable: If the server or all Sentinels cannot be reached.
        """
        if self._transport.confirm:
            return True
        client = self._transport.client_of(prefix)
        if is_fake(client):
            return False
        node = self._transport.node_of(prefix)
        try:
            if node not in self._is_replicated:
                self._is_replicated[node] = self._discover(client)
            return self._is_replicated[node]
        except RESPONSE_ERROR as error:
            message = f"cannot determine whether {prefix} has replicas: {error}"
            raise ReplicasUnavailable(message) from error
        except DRIVER_ERRORS as error:
            raise translate_error(error) from error

    def perform(self, call: ScriptCall[T]) -> T:
        """Perform an idempotent call. If it requires replication, wait for all online replicas.

        All of them are needed because any replica could be promoted. The whole call is retried, not
        just WAIT, because a new primary would acknowledge a WAIT without having the call's writes.

        Raises:
            ReplicasUnavailable: If too few replicas acknowledge the call within the timeout.
        """
        if not call.replicas:
            return self.perform_without_waiting(call)
        deadline = time.monotonic() + self._timeout_seconds
        if self._epoch is None:
            self._check_epoch()  # Record an epoch to compare with after the call.
        while True:
            required = max(call.replicas, self._transport.confirm, self._count_online(call.prefix))
            try:
                result = self._transport.perform(dataclasses.replace(call, replicas=required))
            except NotConfirmed as error:
                reason = error.reason
            else:
                if self._check_epoch():
                    return result
                reason = "a Sentinel failover is in progress, or no Sentinel is responding"
            status = f"waiting for the replicas of {call.prefix}: {reason}"
            if time.monotonic() >= deadline:
                raise ReplicasUnavailable(f"timed out {status}")
            self._report(status)
            time.sleep(RETRY_PAUSE_SECONDS)
            self._recount(call.prefix, minimum=0)

    def perform_without_waiting(self, call: ScriptCall[T]) -> T:
        """Perform a call without waiting for replicas, even if CONFIRM is set."""
        return self._transport.perform(dataclasses.replace(call, replicas=0, confirmed=False))

    def _discover(self, client: redis.Redis) -> bool:
        if self._transport.cluster:
            return _cluster_knows_replica(client)
        if self._sentinels and self._sentinels.has_replica(SENTINEL_WAIT_SECONDS):
            return True
        return _primary_knows_replica(client, "connected_slaves")

    def _check_epoch(self) -> bool:
        """Return whether it is certain that there was no Sentinel failover since the last check.

        During a failover, the old primary can still accept writes, and replicas that haven't been
        reconfigured yet can still acknowledge them. Those writes are lost when the failover
        completes.
        """
        if self._sentinels is None:
            return True
        previous = self._epoch
        self._epoch = self._sentinels.stable_epoch(SENTINEL_WAIT_SECONDS)
        return self._epoch is not None and self._epoch == previous

    def _count_online(self, prefix: str) -> int:
        node = self._transport.node_of(prefix)
        if time.monotonic() - self._counted_at.get(node, -math.inf) >= RECOUNT_SECONDS:
            # Only a failed wait lowers the count: a replica that has just disconnected may have
            # been promoted, while the former primary still serves the others.
            self._recount(prefix, minimum=self._online_replicas.get(node, 0))
        return self._online_replicas.get(node, 0)

    def _recount(self, prefix: str, *, minimum: int) -> None:
        node = self._transport.node_of(prefix)
        # After an error, keep the previous replica count. The next call waits for the failover.
        with suppress(ServerUnavailable, *DRIVER_ERRORS):
            info = _replication_info(self._transport.client_of(prefix))
            replicas = [info[name] for name in info if re.fullmatch(r"slave\d+", name)]
            online = sum(replica.get("state") == "online" for replica in replicas)
            self._online_replicas[node] = max(minimum, online)
        self._counted_at[node] = time.monotonic()


def _replication_info(client: redis.Redis) -> Any:
    return client.info("replication")


def _primary_knows_replica(client: redis.Redis, *info_fields: str) -> bool:
    """Return whether any of the given fields of INFO REPLICATION is nonzero."""
    try:
        info = _replication_info(client)
    except RESPONSE_ERROR:  # INFO is an optional permission.
        return bool(client.wait(1, write_confirmation.WAIT_MS))
    return any(info.get(field) for field in info_fields)


def _cluster_knows_replica(client: redis.Redis) -> bool:
    try:
        # Unlike CLUSTER SLOTS, this lists replicas that have failed or never synced.
        reply = client.execute_command("CLUSTER", "NODES")
    except RESPONSE_ERROR:
        # A primary keeps its backlog for an hour, by default, after the last replica has left.
        return _primary_knows_replica(client, "connected_slaves", "repl_backlog_active")
    own_primary_ids = set()
    replicated_ids = set()
    for line in reply.splitlines():
        if not line:
            continue
        node_id, _address, flags, primary_id, *_ = line.split()
        replicated_ids.add(primary_id)  # "-" if the node is a primary.
        if b"myself" in flags:
            # The node itself is a replica if it has just been demoted.
            own_primary_ids.add(primary_id if b"slave" in flags else node_id)
    if own_primary_ids & replicated_ids:
        return True
    with suppress(RESPONSE_ERROR):  # A new replica connects before gossip announces it.
        return bool(_replication_info(client).get("connected_slaves"))
    return False
