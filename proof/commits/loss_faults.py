"""Make Redis lose data that it has acknowledged, in the ways that a durable queue survives."""

from __future__ import annotations

import contextlib
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import redis

from groupqueue.exceptions import GroupQueueError
from proof.commits.faults import (
    MAX_UNREPLICATED_SECONDS,
    SETUP_SECONDS,
    ClusterFaults,
    frozen,
)
from proof.commits.message_actions import MessageOperator
from proof.commits.resharder import Resharder
from proof.commits.state import CONFIG, record, record_stall, wait_for
from proof.commits.workload import set_rates
from proof.soak.processes import Processes
from support.clusters import Cluster, send_command
from support.servers import Server, wait_until

DROP_ALL_PACKETS = -2  # Only Valkey supports this value.


class LossFaults(ClusterFaults):
    """Adds flushes, restarts without data, restored snapshots and split brains."""

    def __init__(
        self,
        processes: Processes,
        cluster: Cluster,
        resharder: Resharder,
        message_operator: MessageOperator,
    ) -> None:
        super().__init__(processes, cluster, resharder)
        self._message_operator = message_operator
        losses = (
            self.flush_during_action,
            self.flush_during_replay,
            self.restart_without_data,
            self.restore_snapshot,
            self.split_brain,
        )
        self.quick = (*losses, self.failover_losing_publishes)
        self.all = (*self.all, *losses, self.flush_primary, self.flush_while_resharding)

    def flush_primary(self) -> bool:
        primary, _ = self._choose_pair()
        with record_loss():
            send_command(primary, "FLUSHALL")
        return True

    def flush_during_action(self) -> bool:
        primaries = self._cluster.primaries()
        is_acting = self._message_operator.is_acting.wait(SETUP_SECONDS)
        time.sleep(self._rng.uniform(0, 0.02))
        with record_loss():
            flush(primaries)
        return is_acting

    def flush_during_replay(self) -> bool:
        """Flush all primaries, and flush them again as soon as messages have come back."""
        primaries = self._cluster.primaries()
        with record_loss():
            flush(primaries)
        with record_stall():
            has_replayed = wait_for(self._has_replayed, MAX_UNREPLICATED_SECONDS)
        with record_loss():
            flush(primaries)
        return has_replayed

    def flush_while_resharding(self) -> bool:
        primary, _ = self._choose_pair()
        if not self._reshard_until(self._rng.choice(("listing", "moving", "moving"))):
            return False
        with record_loss():
            send_command(primary, "FLUSHALL")
        return True

    def restart_without_data(self) -> bool:
        primary, _ = self._choose_pair()
        with record_loss():
            self._restart_empty(primary)
        return True

    def restore_snapshot(self) -> bool:
        primary, _ = self._choose_pair()
        data, snapshot = _get_data_directory(primary), primary.directory / "snapshot"
        with record_loss():
            started = time.time()
            with self._cluster.without(primary, hangs=True):
                shutil.copytree(data, snapshot)
            has_changed = self._wait_for_writes([primary], Counter(published=3, acked=3))
            with self._cluster.without(primary):
                shutil.rmtree(data)
                snapshot.rename(data)
                record("rolled_back", start=started, end=time.time(), port=primary.port)
        return has_changed

    def split_brain(self) -> bool:
        """Promote a replica without telling its primary, so that clients write to both."""
        primary, replica = self._choose_pair()
        with record_loss(), self._failover(primary, replica):
            # Until it is restarted, the primary ignores other nodes, and doesn't miss them.
            send_command(primary, "CONFIG", "SET", "cluster-node-timeout", 600_000)
            send_command(primary, "DEBUG", "DROP-CLUSTER-PACKET-FILTER", DROP_ALL_PACKETS)
            send_command(replica, "CLUSTER", "FAILOVER", "TAKEOVER")
            self._redirect_some_clients(primary, replica)
            return self._wait_for_writes([primary, replica], Counter(published=3, acked=3))

    def _restart_empty(self, primary: Server) -> None:
        with self._cluster.without(primary):
            shutil.rmtree(_get_data_directory(primary))

    def _redirect_some_clients(self, old: Server, new: Server) -> None:
        """Reject writes for a moment. Only the clients that notice look for another primary."""
        publisher = self._rng.choice(self._processes.with_role("publisher"))
        with self._processes.workers() as workers, frozen([publisher, *workers[:1]]):
            send_command(old, "CONFIG", "SET", "min-replicas-to-write", 1)
            self._wait_for_writes([new], Counter(published=1, delivered=1))
            send_command(old, "CONFIG", "SET", "min-replicas-to-write", 0)

    def _wait_for_writes(self, servers: list[Server], wanted: Counter[str]) -> bool:
        """Wait for each server's counters to grow. Return whether all servers were written to."""
        before = {server: self._read_counters(server) for server in servers}

        def measure() -> list[Counter[str]]:
            return [self._read_counters(server) - before[server] for server in servers]

        wait_for(lambda: all(growth >= wanted for growth in measure()), MAX_UNREPLICATED_SECONDS)
        return all(measure())

    def _has_replayed(self) -> bool:
        with contextlib.suppress(redis.ResponseError):
            return any(
                send_command(
                    self._cluster.get_primary(prefix), "HGET", f"{prefix}:meta", "replayed"
                )
                for prefix in self._prefixes
            )
        return False


@contextlib.contextmanager
def record_loss() -> Iterator[None]:
    """Record a loss during the block. Without DURABLE, set the rate limits again afterwards."""

    def try_set_rates() -> bool:
        with contextlib.suppress(GroupQueueError):
            set_rates()
            return True
        return False

    started = time.time()
    with record_stall():
        yield
    record("loss", start=started, end=time.time())
    if not CONFIG.is_durable:
        wait_until(try_set_rates, "the rate limits to be set")


def flush(primaries: list[Server]) -> None:
    for primary in primaries:
        send_command(primary, "FLUSHALL")


def _get_data_directory(server: Server) -> Path:
    return server.directory / "appendonlydir"
