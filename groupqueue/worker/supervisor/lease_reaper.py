"""End the work and the leases that a worker process has left behind.

A crash, a timeout and a forced shutdown all end here, in the same order: kill the subprocesses, end
the SQL statements, and only then release the groups. The groups can then be claimed immediately
instead of after the visibility timeout, and nothing that their last call began is still running.

In this module, a process's *work* means its subprocesses and SQL statements.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Literal, NamedTuple

from groupqueue import conf
from groupqueue.common.system import system
from groupqueue.core import calls
from groupqueue.core.display_names import split_label
from groupqueue.core.inspection.running_calls import RunningCall, encode_report
from groupqueue.core.messages import get_group_name
from groupqueue.exceptions import GroupQueueError
from groupqueue.transport.connections import new_transport
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker import blame, timeouts
from groupqueue.worker.attempt_table import AttemptTable
from groupqueue.worker.background_threads import ThreadGroup
from groupqueue.worker.execution import session_termination
from groupqueue.worker.interruptions import ForcedExit, Interruption, LeaseId, build_lease
from groupqueue.worker.logs import MAX_LOGGED_INTERRUPTIONS, describe_shard
from groupqueue.worker.scoreboard import Activity, Entry
from groupqueue.worker.supervisor.child_process import ChildProcess

log = logging.getLogger("groupqueue.worker")

# If the work hasn't ended after this long, its leases are renewed.
RENEW_AFTER_SECONDS = 0.1


class Reaper:
    """Cleans up after worker processes without blocking the supervisor."""

    def __init__(self, queues: Sequence[str], table: AttemptTable | None = None) -> None:
        self._queues = queues
        self._table = table
        self._threads = ThreadGroup()

    def reap(self, child: ChildProcess) -> None:
        """Clean up after a dead process, using one thread per shard, and close its scoreboard."""
        process = _DeadProcess(child)
        worker_id = process.worker_id
        self._log_running(worker_id, process.crashed)
        if self._table:
            process.print_attempts(self._table)
        for queue_index, queue in enumerate(self._queues):
            # The process only lists the queues that have more shards than their SHARDS setting.
            count = child.status.shard_counts.get(queue) or conf.get_config(queue).shards.setting
            for number in range(count):
                shard = _Shard(queue, queue_index, number)
                thread = self._threads.start(
                    key=(worker_id, shard),
                    target=partial(process.end_leases, shard),
                    name=f"groupqueue-reaper-{queue}-{number}",
                )
                if thread is None:
                    _log_failure(shard, worker_id, "the thread limit has been reached")
        thread = self._threads.start(key=process, target=process.end_work, name="groupqueue-reaper")
        if thread is None:
            # Leases expire by themselves, but nothing else would end the work.
            process.end_work()

    def record_ending(self, child: ChildProcess, ending: Literal["unknown", "stopping"]) -> bool:
        """Store in Redis how to judge a process's current messages if the whole worker dies.

        For example, with `blame.STOPPING` they count as interrupted rather than crashed. This must
        be stored in advance, because no supervisor would be left to do it.

        This doesn't block. Repeat it until it returns True, which means that all are stored.
        """
        if child.scoreboard is None:
            return True
        recorded = child.status.recorded_endings.setdefault(ending, set())
        unrecorded: defaultdict[_Shard, list[Entry]] = defaultdict(list)
        for entry in child.scoreboard.read_all():
            if _get_lease_id(entry) not in recorded:
                shard = _Shard(self._queues[entry.queue], entry.queue, entry.shard)
                unrecorded[shard].append(entry)
        for shard, entries in unrecorded.items():
            # If an earlier call's thread for this key is still running, no other is started.
            self._threads.start(
                key=(child, shard, ending),
                target=partial(_store_endings, shard, entries, ending, recorded),
                name="groupqueue-endings",
            )
        return not unrecorded

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for pending cleanups to finish."""
        self._threads.join(seconds)

    def _log_running(self, worker_id: str, entries: Sequence[Entry]) -> None:
        running = [entry for entry in entries if entry.activity is not Activity.RAN]
        if not running:
            return
        groups = []
        descriptions = []
        for entry in running[:MAX_LOGGED_INTERRUPTIONS]:
            group = get_group_name(entry.key)
            queue = self._queues[entry.queue]
            _topic, name = split_label(entry.label)
            activity = name or "decoding or importing"
            groups.append(group)
            descriptions.append(f"group {group!r} of queue {queue!r} ({activity})")
        omitted = len(running) - len(groups)
        if omitted:
            descriptions.append(f"and {omitted} more")
        log.warning(
            "Worker %s ended while running %s",
            worker_id,
            ", ".join(descriptions),
            extra={"action": "calls_crashed", "groups": groups},
        )


class _Shard(NamedTuple):
    """A shard of one of the worker's queues."""

    queue: str
    queue_index: int
    """The index of the queue in the worker's options."""
    number: int

    @property
    def config(self) -> conf.QueueConfig:
        return conf.get_config(self.queue)

    @property
    def prefix(self) -> str:
        return self.config.shards.prefix(self.number)

    def has(self, lease: Entry | Interruption | LeaseId) -> bool:
        return lease.queue == self.queue_index and lease.shard == self.number


class _DeadProcess:
    """A snapshot of an exited process, whose `ChildProcess` may be restarted during the cleanup."""

    def __init__(self, child: ChildProcess) -> None:
        self.worker_id = child.status.worker_id
        self._options = child.options
        self._hangs = child.hangs
        self._scoreboard = child.scoreboard
        self._tag = child.status.subprocess_tag
        self._has_work_ended = threading.Event()
        self._entries = child.scoreboard.read_all() if child.scoreboard else []

        self._is_forced = child.status.forced_exit is not None
        """Whether the process ended itself, and reported which leases it was leaving behind."""
        self._exit = _determine_exit(child, self._entries)
        """Which leases crashed and which were interrupted. If None, all count as crashes."""

        crashed_ids = set(self._exit.crashed) if self._exit else set()
        self.crashed = [entry for entry in self._entries if _get_lease_id(entry) in crashed_ids]

    def print_attempts(self, table: AttemptTable) -> None:
        """Print the lines that neither the process nor a message's next delivery prints."""
        for hang in self._hangs:
            if not hang.is_cause:
                table.print_entry(hang.entry, "timed out", "retrying now")
        if self._exit and self._exit.is_timeout:
            return
        for entry in self.crashed:
            if entry.activity is not Activity.RAN:
                table.print_entry(entry, "crashed", "its process died")

    def end_work(self) -> None:
        """End the subprocesses, and then the SQL statements, since subprocesses may send more."""
        try:
            system.kill_tagged(self._tag)
            if self._scoreboard:
                terminator = session_termination.SessionTerminator(self._scoreboard, self.worker_id)
                self._scoreboard.close()
                terminator.wait()
        finally:
            self._has_work_ended.set()

    def end_leases(self, shard: _Shard) -> None:
        """End the leases on one shard once the work has ended, and unregister the worker.

        Requests still in transit have no effect: their settlements refer to ended leases, and their
        claims are rejected.
        """
        # Like heartbeats, store the running calls on the first shard only. Describe them before
        # waiting, which would add to their durations.
        report = calls.worker.NO_REPORT
        if self._exit and shard.number == 0:
            report = _build_report(self.crashed, shard.queue_index)
        try:
            with contextlib.closing(new_transport(shard.queue, fail_fast=True)) as transport:
                self._wait_for_work(transport, shard)
                self._record_evidence(transport, shard)
                released = self._settle_interrupted(transport, shard)
                released += self._release_remaining(transport, shard)
                unregister = calls.worker.unregister(
                    shard.prefix, self.worker_id, is_lost=True, report=report
                )
                transport.perform(unregister)
        except (GroupQueueError, OSError) as error:
            _log_failure(shard, self.worker_id, error)
            return
        if released:
            self._log_released(shard, released)

    def _wait_for_work(self, transport: RedisTransport, shard: _Shard) -> None:
        """Wait for `end_work`. If it is slow, renew the leases so that they outlast it."""
        entries = [entry for entry in self._entries if shard.has(entry)]
        if entries and not self._has_work_ended.wait(RENEW_AFTER_SECONDS):
            seconds = system.KILL_TIMEOUT_SECONDS + session_termination.TIMEOUT_SECONDS
            seconds += self._options.visibility_for(shard.config)
            leases = [build_lease(entry.key, entry.token) for entry in entries]
            transport.renew(leases, seconds, prefix=shard.prefix)
        self._has_work_ended.wait()

    def _record_evidence(self, transport: RedisTransport, shard: _Shard) -> None:
        """Store the timeouts and proven crashes, for the messages' next deliveries to judge."""
        for hang in self._hangs:
            if shard.has(hang.entry):
                call = timeouts.record(shard.prefix, hang.entry, hang.error, is_cause=hang.is_cause)
                transport.perform(call)
        # The isolation process runs one message at a time, so that message caused the crash.
        if self._options.is_isolated:
            for entry in self.crashed:
                if shard.has(entry):
                    transport.perform(_build_blame(shard.prefix, entry, blame.PROVEN))

    def _settle_interrupted(self, transport: RedisTransport, shard: _Shard) -> int:
        """Settle the interrupted leases without counting crashes. Return how many were valid."""
        if self._exit is None:
            return 0
        released = 0
        for interruption in self._exit.interrupted:
            if not shard.has(interruption):
                continue
            lease = interruption
            # Interruptions are only counted for a lease's first message, unless it has finished.
            if lease.done == 0:
                self._count_interruption(transport, shard, lease, is_timeout=self._exit.is_timeout)
                # Releasing a lease that has `is_alone` set would delete the count.
                lease = lease._replace(is_alone=False)
            call = lease.settle(shard.prefix, self.worker_id, shard.config.rates)
            [outcome] = transport.perform(call).settled
            if outcome.word == "ok":
                released += 1
        return released

    def _count_interruption(
        self, transport: RedisTransport, shard: _Shard, lease: Interruption, *, is_timeout: bool
    ) -> None:
        """Count an interruption of a lease's first message, and quarantine it if necessary."""
        key = lease.key.encode("latin-1")
        message_id = lease.ids[0]
        read = calls.worker.blame(shard.prefix, key, lease.token, message_id)
        stored = transport.perform(read)
        count = stored.interruptions + 1

        # A message that other calls' timeouts keep interrupting may only ever finish alone.
        is_starved = is_timeout and count >= blame.MAX_INTERRUPTIONS
        if self._options.is_isolated:
            # Replace the stage that this run had reached, which would look like a crash there.
            stage = blame.QUARANTINED
        elif is_starved and not stored.stage:
            stage = blame.QUARANTINED
        else:
            stage = ""  # Keep the stored stage, which is evidence from an earlier delivery.
        write = calls.worker.blame(
            shard.prefix, key, lease.token, message_id, stage, interruptions=count
        )
        transport.perform(write)

    def _release_remaining(self, transport: RedisTransport, shard: _Shard) -> int:
        """Release the leases that crashed or had not started, and return their number."""
        crashed_tokens = None  # Every lease counts as a crash.
        if self._exit:
            crashed_tokens = [lease.token for lease in self._exit.crashed if shard.has(lease)]
        return transport.recover(
            self.worker_id,
            after_token=0,
            fetch_number=calls.worker.ALL_FETCHES,
            is_dead=True,
            prefix=shard.prefix,
            started=crashed_tokens,
            rates=shard.config.rates,
        )

    def _log_released(self, shard: _Shard, released: int) -> None:
        fields = {"queue": shard.queue, "shard": shard.number, "leases": released}
        if self._is_forced:
            level = logging.WARNING
            worker_state = "interrupted"
            extra = {"action": "handed_back", **fields}
        else:
            level = logging.INFO
            worker_state = "dead"
            extra = {"action": "leases_ended", **fields}
        log.log(
            level,
            "Recovered %s in %s from %s worker %s",
            "1 group" if released == 1 else f"{released} groups",
            describe_shard(shard.queue, shard.number),
            worker_state,
            self.worker_id,
            extra=extra,
        )


def _store_endings(
    shard: _Shard,
    entries: Sequence[Entry],
    ending: Literal["unknown", "stopping"],
    recorded: set[LeaseId],
) -> None:
    """Store an ending for each entry, and add those that were stored to `recorded`."""
    with (
        contextlib.suppress(GroupQueueError, OSError),  # The worker process reports outages.
        contextlib.closing(new_transport(shard.queue, fail_fast=True)) as transport,
    ):
        for entry in entries:
            transport.perform(_build_blame(shard.prefix, entry, ending))
            recorded.add(_get_lease_id(entry))


def _build_blame(
    prefix: str, entry: Entry, ending: Literal["unknown", "proven", "stopping"]
) -> calls.ScriptCall[calls.worker.Blame]:
    return calls.worker.blame(prefix, entry.key, entry.token, entry.message_id, ending=ending)


def _get_lease_id(entry: Entry) -> LeaseId:
    return LeaseId(entry.queue, entry.shard, entry.token)


def _determine_exit(child: ChildProcess, entries: Sequence[Entry]) -> ForcedExit | None:
    """Return what a process left behind, from its report or its scoreboard. None if unknown."""
    if child.status.forced_exit is not None:
        return child.status.forced_exit
    if child.scoreboard is None or not child.scoreboard.pulsed_at:
        return None  # The process never used the scoreboard.
    return _infer_exit(entries, overdue=[hang.entry for hang in child.hangs])


def _infer_exit(entries: Sequence[Entry], overdue: Sequence[Entry]) -> ForcedExit:
    """Describe a process that crashed, or that was killed because of its `overdue` calls."""
    if not overdue:  # Any message that had started may have caused the crash.
        crashed = [_get_lease_id(entry) for entry in entries]
        return ForcedExit(crashed, interrupted=[], is_timeout=False)
    crashed = [_get_lease_id(entry) for entry in overdue]
    interrupted = [
        Interruption(
            queue=entry.queue,
            shard=entry.shard,
            token=entry.token,
            ids=[entry.message_id],
            key=entry.key.decode("latin-1"),
        )
        for entry in entries
        if _get_lease_id(entry) not in crashed
    ]
    return ForcedExit(crashed, interrupted, is_timeout=True)


class _CallKey(NamedTuple):
    """The fields that are the same for all leases of one call. The oldest call sorts first."""

    started_at: float
    thread: int
    label: str


def _build_report(entries: Sequence[Entry], queue_index: int) -> tuple[int, str]:
    """Return the number of calls that a dead process was running for a queue, and their report.

    Its last heartbeat would miss a message that crashed the process soon after it started.
    """
    now = time.monotonic()
    groups_by_call: defaultdict[_CallKey, list[str]] = defaultdict(list)
    for entry in entries:
        if entry.queue == queue_index and entry.activity is not Activity.RAN:
            started_at = entry.started_at or now  # Preparation without a timeout isn't timed.
            call = _CallKey(started_at, entry.thread, entry.label)
            groups_by_call[call].append(get_group_name(entry.key))

    running = []
    for call, names in sorted(groups_by_call.items()):
        topic, name = split_label(call.label)
        groups = tuple(dict.fromkeys(names))  # A concurrent group can have several leases.
        running.append(
            RunningCall(
                topic=topic,
                name=name,
                groups=groups,
                group_count=len(groups),
                seconds=now - call.started_at,
            )
        )
    return len(running), encode_report(running, is_final=True)


def _log_failure(shard: _Shard, worker_id: str, error: Exception | str) -> None:
    log.warning(
        "Could not recover the leases of dead worker %s in %s; leaving them to expire: %s",
        worker_id,
        describe_shard(shard.queue, shard.number),
        error,
        extra={"action": "burial_failed", "queue": shard.queue, "shard": shard.number},
    )
