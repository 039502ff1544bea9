"""Faults for durable queues only: lost commits, lost controls and a long database snapshot."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections.abc import Callable

import psycopg
from django.db import Error, connection, transaction

from groupqueue import get_queue
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox.models import KeptMessage, OutgoingMessage
from proof.commits import controls
from proof.commits.faults import SETUP_SECONDS, frozen, process_fault_lock
from proof.commits.loss_faults import LossFaults, flush, record_loss
from proof.commits.message_actions import MessageOperator
from proof.commits.message_kinds import AROUND_CRASH, CONTROLLED, LIMITED
from proof.commits.resharder import Resharder
from proof.commits.state import CONFIG, SNAPSHOT_HELD, record, record_crash, record_stall, wait_for
from proof.commits.workload import LIMITED_GROUPS
from proof.event_log import read_records
from proof.soak.processes import Processes
from support.clusters import Cluster
from support.databases import PostgreSQL
from support.servers import Server

MIN_SNAPSHOT_FAULTS = 2
# Twice as many as the checker allows at once.
LIMITED_MESSAGES = 10
# Long enough for an idle worker to claim a message that is wrongly available.
CLAIM_SECONDS = 0.5


class DurableFaults(LossFaults):
    """Adds crashes that lose unflushed commits, and losses while controls are in force."""

    def __init__(
        self,
        processes: Processes,
        cluster: Cluster,
        resharder: Resharder,
        message_operator: MessageOperator,
        database: PostgreSQL,
    ) -> None:
        super().__init__(processes, cluster, resharder, message_operator)
        self._database = database
        self._numbers = itertools.count()
        self._has_lost_move = False
        both = (self.crash_database_and_flush, self.restart_under_controls)
        self.quick = (*(fault for fault in self.quick if fault != self.restart_without_data), *both)
        self.all = (*self.all, *both, self.crash_database, self.flush_under_controls)

    def crash_database(self) -> bool:
        return self._crash_database(lambda: None)

    def crash_database_and_flush(self) -> bool:
        def flush_all() -> None:
            with record_loss():
                flush(self._cluster.primaries())

        return self._crash_database(flush_all)

    def flush_under_controls(self) -> bool:
        return self._lose_controls(lambda _: flush(self._cluster.primaries()))

    def restart_under_controls(self) -> bool:
        return self._lose_controls(self._restart_empty)

    def _crash_database(self, while_down: Callable[[], None]) -> bool:
        """Crash just after a row has moved to the kept table. Return whether the move was lost."""
        if SNAPSHOT_HELD.exists():
            return False
        self._cluster.wait_until_stable()
        group = f"{AROUND_CRASH.family}-{next(self._numbers)}"
        with process_fault_lock, contextlib.closing(connection):
            with self._processes.workers() as workers, contextlib.ExitStack() as stack:
                # Any other synchronous commit would flush the move.
                if not self._has_lost_move or self._rng.random() < 0.5:
                    others = self._processes.with_role("publisher", "canceller")
                    stack.enter_context(frozen([*workers, *others]))
                for _ in range(2):  # The first row stays kept, and becomes the tail again.
                    message_id = _publish(group)
                was_kept = KeptMessage.objects.filter(message_id=message_id).exists()
                with record_stall():
                    self._database.crash()
                    connection.close()
                    stack.enter_context(frozen(workers))  # The relay would move the row again.
                    while_down()
                    self._database.start()
                is_pending = OutgoingMessage.objects.filter(message_id=message_id).exists()
            _publish(group)
        record("database.crashes")
        if was_kept and is_pending:
            record("database.lost_moves")
            self._has_lost_move = True
        return was_kept and is_pending

    def _lose_controls(self, lose: Callable[[Server], None]) -> bool:
        self._resharder.wait()  # Meanwhile, the copies of earlier stops wouldn't be deleted.
        self._cluster.wait_until_stable()
        try:
            with contextlib.closing(connection), controls.paused_group() as paused:
                return self._lose_while_paused(paused, lose)
        except (Error, GroupQueueError, controls.NotInForce):
            return False

    def _lose_while_paused(self, paused: str, lose: Callable[[Server], None]) -> bool:
        """Lose a shard with a pause, a stop and a rate limit. Return whether they were tested."""
        queue, primary = get_queue(), self._get_primary(paused)
        candidates = (f"{CONTROLLED.family}-{number}" for number in self._numbers)
        stopped = next(group for group in candidates if self._get_primary(group) is primary)
        limited = [group for group in LIMITED_GROUPS if self._get_primary(group) is primary]
        if not limited:
            return False
        groups = [(CONTROLLED, stopped, 2), (LIMITED, self._rng.choice(limited), LIMITED_MESSAGES)]
        with controls.stopped_queue(groups):
            with record_loss():
                lose(primary)
            if self._rng.random() < 0.5:  # A publisher then restores the groups, not the relay.
                for group in (paused, stopped):
                    controls.publish_and_keep(CONTROLLED, group, 1)
            is_restored = wait_for(
                lambda: not any(map(_has_missing_messages, (paused, stopped))), SETUP_SECONDS
            )
            time.sleep(CLAIM_SECONDS)
        record("controls.rate_across_loss")
        queue.start()  # Only the pause and the rate limit hold messages back now.
        time.sleep(CLAIM_SECONDS)
        return is_restored

    def _get_primary(self, group: str) -> Server:
        return self._cluster.get_primary(self._prefixes[self._read_layout().shard_of(group)])


class LongSnapshot(threading.Thread):
    """Holds a repeatable-read transaction open, as a backup does, across other faults."""

    def __init__(self, seconds: float) -> None:
        super().__init__(name="snapshot", daemon=True)
        self._seconds = seconds
        self._stopping = threading.Event()
        SNAPSHOT_HELD.touch()

    @record_crash()
    def run(self) -> None:
        address = {name.lower(): CONFIG.database[name] for name in ("HOST", "PORT", "USER")}
        query = "SELECT count(*) FROM commits_effect"
        try:
            with psycopg.connect(**address) as backup:
                backup.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
                started, rows = time.monotonic(), backup.execute(query).fetchall()
                self._stopping.wait(self._seconds)
                while (faults := _count_faults()) < MIN_SNAPSHOT_FAULTS:
                    if self._stopping.wait(0.5):
                        return
                if backup.execute(query).fetchall() == rows:
                    seconds = round(time.monotonic() - started, 1)
                    record("database.long_snapshots", seconds=seconds, faults=faults)
        finally:
            SNAPSHOT_HELD.unlink()

    def stop(self) -> None:
        self._stopping.set()
        self.join()


def _publish(group: str) -> str:
    with transaction.atomic():
        return AROUND_CRASH.publish(group)


def _has_missing_messages(group: str) -> bool:
    """Return whether a group is empty in Redis although it has kept rows."""
    is_empty = not get_queue().explain(group).group.depth
    return is_empty and KeptMessage.objects.filter(group_name=group.encode()).exists()


def _count_faults() -> int:
    return sum(event.event.startswith("faults.") for event in read_records(CONFIG.records))
