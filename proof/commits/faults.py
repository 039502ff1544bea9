"""Inject faults into processes, the database and the Redis cluster.

Each method injects a fault, restores normal operation and returns whether the fault took effect.
Only faults that took effect count towards coverage.
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

import redis
from django.db import connection

from groupqueue import get_queue
from groupqueue.outbox.models import OutgoingMessage
from proof.commits.handler_faults import CRASH_REQUESTED
from proof.commits.middleware import SLOW_EXIT_REQUESTED, SLOW_EXIT_SECONDS, SLOW_EXITS
from proof.commits.resharder import MAX_SHARDS, Resharder
from proof.commits.state import (
    PUBLISHING_PAUSED,
    SNAPSHOT_HELD,
    record,
    record_disruption,
    record_stall,
    seeded_random,
    wait_for,
)
from proof.commits.workload import count_backlog
from proof.soak.processes import Actor, Child, Processes, get_child_pids
from support.clusters import HOST, Cluster, send_command
from support.databases import PostgreSQL
from support.servers import Server, wait_until

try:
    from groupqueue.core.shard_layout import Layout
except ModuleNotFoundError:  # The harness also runs against earlier releases.
    from groupqueue.core.layouts import Layout

FaultFunction = Callable[[], bool]

# Suspend processes for long enough that their leases expire.
FREEZE_SECONDS = 2.5
# This must be much shorter than the inbox retention period.
MAX_UNREPLICATED_SECONDS = 3.0
SETUP_SECONDS = 10.0

process_fault_lock = threading.Lock()
"""Prevents process faults from overlapping with cluster faults that need healthy processes."""


class ProcessFaults:
    """Kills and suspends publishers, workers and the database."""

    def __init__(self, processes: Processes, database: PostgreSQL) -> None:
        self._processes = processes
        self._database = database
        self._rng = seeded_random("process-faults")
        self.all: Sequence[FaultFunction] = (
            self.kill_publisher,
            self.freeze_publisher,
            self.kill_worker,
            self.kill_worker_after_commit,
            self.freeze_worker,
            self.kill_supervisor,
            self.stop_worker_in_middleware,
            self.restart_database,
        )

    def kill_publisher(self) -> bool:
        # Take turns, starting with the publisher that sends in the background.
        publishers = self._processes.with_role("publisher")
        return min(publishers, key=lambda actor: actor.starts).signal(signal.SIGKILL)

    def freeze_publisher(self) -> bool:
        return self._freeze_one(self._processes.with_role("publisher"))

    def kill_worker(self) -> bool:
        with self._processes.workers() as workers:
            if not workers:
                return False
            worker = self._rng.choice(workers)
            record_disruption("kill", pid=worker.pid)
            return worker.signal(signal.SIGKILL)

    def kill_worker_after_commit(self) -> bool:
        CRASH_REQUESTED.touch()
        return wait_for(lambda: not CRASH_REQUESTED.exists(), SETUP_SECONDS)

    def freeze_worker(self) -> bool:
        with self._processes.workers() as workers:
            return bool(workers) and self._freeze_one(workers)

    def kill_supervisor(self) -> bool:
        supervisor = self._rng.choice(self._processes.with_role("worker"))
        for pid in _get_worker_pids(supervisor):
            record_disruption("orphan", pid=pid)
        return self._processes.kill_supervisor(supervisor)

    def stop_worker_in_middleware(self) -> bool:
        """Stop a worker while a required middleware's exit outlasts the shutdown timeout."""
        SLOW_EXITS.mkdir(exist_ok=True)
        for path in SLOW_EXITS.iterdir():
            path.unlink()
        SLOW_EXIT_REQUESTED.touch()
        wait_for(lambda: not SLOW_EXIT_REQUESTED.exists(), SETUP_SECONDS)
        SLOW_EXIT_REQUESTED.unlink(missing_ok=True)
        for supervisor in self._processes.with_role("worker"):
            for pid in _get_worker_pids(supervisor):
                if (SLOW_EXITS / str(pid)).exists():
                    record_disruption("stop", seconds=SLOW_EXIT_SECONDS, pid=pid)
                    return supervisor.signal(signal.SIGTERM)
        return False

    def restart_database(self) -> bool:
        if SNAPSHOT_HELD.exists():
            return False
        with record_stall():
            self._database.kill()
            time.sleep(self._rng.random())
            self._database.start()
        return True

    def _freeze_one(self, candidates: Sequence[Actor | Child]) -> bool:
        with frozen([self._rng.choice(candidates)]) as is_frozen:
            time.sleep(FREEZE_SECONDS)
        return is_frozen


class ClusterFaults:
    """Restarts, suspends and replaces Redis primaries, including during resharding."""

    def __init__(self, processes: Processes, cluster: Cluster, resharder: Resharder) -> None:
        self._processes = processes
        self._cluster = cluster
        self._resharder = resharder
        self._rng = seeded_random("cluster-faults")
        self._prefixes = [get_queue().shards.prefix(shard) for shard in range(MAX_SHARDS)]
        self.all: Sequence[FaultFunction] = (
            self.restart_primary,
            self.freeze_primary,
            self.failover_losing_publishes,
            self.failover_losing_only_acks,
            self.failover_while_resharding,
            self.kill_reshard_command,
        )

    def restart_primary(self) -> bool:
        primary, _ = self._choose_pair()
        with record_stall(), self._cluster.without(primary):
            time.sleep(self._rng.random() / 2)
        return True

    def freeze_primary(self) -> bool:
        primary, _ = self._choose_pair()
        with record_stall(), self._cluster.without(primary, hangs=True):
            # The longest pause exceeds the client timeout.
            time.sleep(self._rng.choice((0.5, 0.5, FREEZE_SECONDS, 6.0)))
        return True

    def failover_losing_publishes(self) -> bool:
        pair = self._choose_pair()
        with self._failover(*pair):
            lost = self._wait_for_unreplicated(*pair, Counter(published=3, acked=3))
        return lost["published"] > 0

    def failover_losing_only_acks(self) -> bool:
        """Trigger a failover that loses claims and acknowledgements but no published messages."""
        pair = self._choose_pair()
        with process_fault_lock, contextlib.ExitStack() as stack:
            stack.callback(connection.close)
            stack.callback(PUBLISHING_PAUSED.unlink, missing_ok=True)
            with self._processes.workers() as workers, frozen(workers):
                wait_for(lambda: count_backlog() >= 100, 1.5)
                PUBLISHING_PAUSED.touch()
                time.sleep(0.1)
                wait_for(lambda: not OutgoingMessage.objects.exists(), 0.5)
                stack.enter_context(self._failover(*pair))
            lost = self._wait_for_unreplicated(*pair, Counter(acked=15))
        return lost["acked"] > 0 and not lost["published"]

    def failover_while_resharding(self) -> bool:
        pair = self._choose_pair()
        if not self._reshard_until(self._rng.choice(("listing", "moving", "moving"))):
            return False
        with self._failover(*pair):
            is_changing = self._read_layout().is_changing
            time.sleep(self._rng.uniform(0.2, 1.0))
        return is_changing

    def kill_reshard_command(self) -> bool:
        return self._reshard_until("moving") and self._resharder.kill()

    def _reshard_until(self, phase: str) -> bool:
        self._resharder.start()
        while self._resharder.is_running:
            if self._read_layout().phase in (phase, "moving"):
                time.sleep(self._rng.uniform(0, 0.03))
                return True
            time.sleep(0.01)
        return False

    def _read_layout(self) -> Layout:
        prefix = self._prefixes[0]
        try:
            stored = send_command(self._cluster.get_primary(prefix), "GET", f"{prefix}:layout")
        except redis.ResponseError:  # An overloaded node may briefly report the cluster down.
            stored = None
        return Layout.read((stored or b"").decode())

    def _choose_pair(self) -> tuple[Server, Server]:
        self._cluster.wait_until_stable()
        prefix = self._rng.choice(self._prefixes[: self._read_layout().in_use])
        primary, replica = self._cluster.get_primary(prefix), self._cluster.get_replica(prefix)
        offset = _replication_offset(primary)
        wait_until(lambda: _replication_offset(replica) >= offset, "the replica to catch up")
        return primary, replica

    @contextlib.contextmanager
    def _failover(self, primary: Server, replica: Server) -> Iterator[None]:
        """Stop replication, and trigger a failover when the `with` block ends.

        Any writes that the primary accepted during the block are lost.
        """
        started = time.time()
        send_command(primary, "ACL", "SETUSER", "default", "-psync", "-sync", "-replconf")
        send_command(primary, "CLIENT", "KILL", "TYPE", "replica")
        with record_stall():
            yield
            with self._cluster.without(primary):
                if send_command(replica, "ROLE")[0] != b"master":
                    send_command(replica, "CLUSTER", "FAILOVER", "TAKEOVER")
                record("rolled_back", start=started, end=time.time(), port=primary.port)

    def _wait_for_unreplicated(
        self, primary: Server, replica: Server, wanted: Counter[str]
    ) -> Counter[str]:
        """Wait for the replica to fall behind, and return how far behind each of its counters is.

        `wanted` holds the minimum difference to wait for in each counter.
        """

        def difference() -> Counter[str]:
            return self._read_counters(primary) - self._read_counters(replica)

        wait_for(lambda: difference() >= wanted, MAX_UNREPLICATED_SECONDS)
        return difference()

    def _read_counters(self, server: Server) -> Counter[str]:
        counters: Counter[str] = Counter()
        with redis.Redis(HOST, server.port, decode_responses=True) as client:
            client.readonly()
            for prefix in self._prefixes:
                with contextlib.suppress(redis.ResponseError):  # The shard is on another node.
                    stats = client.hgetall(f"{prefix}:stats")
                    counters.update({name: int(count) for name, count in stats.items()})
        return counters


@contextlib.contextmanager
def frozen(processes: Sequence[Actor | Child]) -> Iterator[bool]:
    """Suspend processes during the `with` block, and yield whether any of them was running."""
    stopped = [process for process in processes if process.signal(signal.SIGSTOP)]
    with contextlib.ExitStack() as stack:
        for process in stopped:
            stack.callback(process.signal, signal.SIGCONT)
            if isinstance(process, Child):
                stack.enter_context(record_stall(process.pid))
        yield bool(stopped)


def _get_worker_pids(supervisor: Actor) -> list[int]:
    pid = supervisor.pid
    return get_child_pids(pid) if pid else []


def _replication_offset(server: Server) -> int:
    role = send_command(server, "ROLE")
    return role[1] if role[0] == b"master" else role[4]
