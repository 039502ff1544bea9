"""End the work and the leases that a worker process has left behind.

A crash, a timeout and a forced shutdown all end here, in the same order: kill the subprocesses, end
the SQL statements, and only then release the groups. Those can then be claimed immediately instead
of after the visibility timeout.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Literal

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.display_names import split_label
from groupqueue.core.inspection.running_calls import RunningCall, encode_report
from groupqueue.core.messages import get_group_name
from groupqueue.exceptions import GroupQueueError
from groupqueue.transport.connections import new_transport
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker import blame, subprocesses, timeouts
from groupqueue.worker.background_threads import ThreadGroup
from groupqueue.worker.board import Activity, Entry
from groupqueue.worker.execution import session_termination
from groupqueue.worker.interruptions import ForcedExit, Interruption, build_lease
from groupqueue.worker.logs import MAX_LOGGED_INTERRUPTIONS, describe_shard
from groupqueue.worker.supervisor.child_process import ChildProcess

log = logging.getLogger("groupqueue.worker")

# If the work hasn't ended after this long, its leases are renewed.
RENEW_AFTER_SECONDS = 0.1


class Reaper:
    """Cleans up after worker processes without blocking the supervisor."""

    def __init__(self, queues: Sequence[str]) -> None:
        self._queues = queues
        self._threads = ThreadGroup()

    def reap(self, child: ChildProcess) -> None:
        """Clean up after a dead process, using one thread per shard, and close its board."""
        process = _DeadProcess(child)
        self._log_running(process.worker_id, process.crashed)
        # The process only lists the queues that have more shards than their SHARDS setting.
        shards = child.status.get("shards", {})
        for index, queue in enumerate(self._queues):
            for shard in range(shards.get(queue) or conf.get_config(queue).shards.setting):
                key, name = (queue, shard, process.worker_id), f"groupqueue-reaper-{queue}-{shard}"
                if not self._threads.start(
                    key, partial(process.end_leases, index, shard), name=name
                ):
                    _log_failure(*key, "the thread limit has been reached")
        if not self._threads.start(process, process.end_work, name="groupqueue-reaper"):
            process.end_work()

    def record_ending(self, child: ChildProcess, ending: Literal["unknown", "stopping"]) -> bool:
        """Store what it would mean if the worker died during a process's current calls.

        This doesn't block. Repeat it until it returns True, which means that all are stored.
        """
        shards: defaultdict[tuple[int, int], list[Entry]] = defaultdict(list)
        recorded = child.status.setdefault(f"recorded as {ending}", set())
        for entry in child.board.read_all() if child.board else ():
            if _identify(entry) not in recorded:
                shards[entry.queue, entry.shard].append(entry)

        def record(queue: str, shard: int, entries: Sequence[Entry]) -> None:
            prefix = conf.get_config(queue).shards.prefix(shard)
            with (
                contextlib.suppress(GroupQueueError, OSError),  # The process reports outages.
                contextlib.closing(new_transport(queue, fail_fast=True)) as transport,
            ):
                for entry in entries:
                    transport.perform(_build_blame(prefix, entry, ending))
                    recorded.add(_identify(entry))

        for (index, shard), entries in shards.items():
            step = partial(record, self._queues[index], shard, entries)
            self._threads.start((child, index, shard, ending), step, name="groupqueue-endings")
        return not shards

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for pending cleanups to finish."""
        self._threads.join(seconds)

    def _log_running(self, worker_id: str, entries: Sequence[Entry]) -> None:
        running = [entry for entry in entries if entry.activity is not Activity.RAN]
        described = [
            f"group {get_group_name(entry.key)!r} of queue {self._queues[entry.queue]!r}"
            f" ({split_label(entry.label)[1] or 'decoding or importing'})"
            for entry in running[:MAX_LOGGED_INTERRUPTIONS]
        ]
        if omitted := len(running) - len(described):
            described.append(f"and {omitted} more")
        if running:
            groups = [get_group_name(entry.key) for entry in running[:MAX_LOGGED_INTERRUPTIONS]]
            log.warning(
                "Dead worker %s was running %s",
                worker_id,
                ", ".join(described),
                extra={"action": "calls_crashed", "groups": groups},
            )


class _DeadProcess:
    def __init__(self, child: ChildProcess) -> None:
        self.worker_id: str = child.status["worker_id"]
        self._options, self._hangs, self._board = child.options, child.hangs, child.board
        self._tag = child.status.get("tag", ())
        self._has_work_ended = threading.Event()
        self._entries = child.board.read_all() if child.board else []
        self._is_forced = "exit" in child.status
        self._is_proof = child.options.is_isolated
        self._exit: ForcedExit | None = None
        """None if the process had no board, in which case all of its leases count as crashes."""
        if self._is_forced:
            self._exit = ForcedExit.from_report(child.status["exit"])
        elif child.board and child.board.pulsed_at:
            self._exit = _infer_exit(self._entries, [entry for entry, *_ in child.hangs])
        crashed = set(self._exit.crashed if self._exit else ())
        self.crashed = [entry for entry in self._entries if _identify(entry) in crashed]

    def end_work(self) -> None:
        """End the subprocesses, and then the SQL statements, since subprocesses may send more."""
        try:
            subprocesses.kill_tagged(self._tag)
            if self._board:
                terminator = session_termination.SessionTerminator(self._board, self.worker_id)
                self._board.close()
                terminator.wait()
        finally:
            self._has_work_ended.set()

    def end_leases(self, index: int, shard: int) -> None:
        """End the leases on one shard once the work has ended, and unregister the worker.

        Requests still in transit have no effect: their settlements refer to ended leases, and their
        claims are rejected.
        """
        queue = self._options.queues[index]
        config = conf.get_config(queue)
        prefix = config.shards.prefix(shard)
        crashed, interrupted, _ = self._exit or ((), (), False)
        tokens = [token for *source, token in crashed if source == [index, shard]]
        has_report = self._exit and not shard
        report = _build_report(self.crashed, index) if has_report else calls.worker.NO_REPORT
        try:
            with contextlib.closing(new_transport(queue, fail_fast=True)) as transport:
                self._wait_for_work(transport, config, index, shard)
                for entry, timeout, is_cause in self._hangs:
                    if (entry.queue, entry.shard) == (index, shard):
                        record = timeouts.record(prefix, entry, timeout, is_cause=is_cause)
                        transport.perform(record)
                for entry in self.crashed if self._is_proof else ():
                    if (entry.queue, entry.shard) == (index, shard):
                        transport.perform(_build_blame(prefix, entry, blame.PROVEN))
                released = 0
                for lease in interrupted:
                    if (lease.queue, lease.shard) == (index, shard):
                        if not lease.done:
                            lease = self._count_interruption(transport, prefix, lease)  # noqa: PLW2901
                        call = lease.settle(prefix, self.worker_id, config.rates)
                        released += transport.perform(call).settled[0].word == "ok"
                released += transport.recover(
                    self.worker_id,
                    0,
                    calls.worker.ALL_FETCHES,
                    is_dead=True,
                    prefix=prefix,
                    started=tokens if self._exit else None,
                    rates=config.rates,
                )
                transport.perform(
                    calls.worker.unregister(prefix, self.worker_id, is_lost=True, report=report)
                )
        except (GroupQueueError, OSError) as error:
            _log_failure(queue, shard, self.worker_id, error)
            return
        if released:
            log.log(
                logging.WARNING if self._is_forced else logging.INFO,
                "Recovered %s in %s from %s worker %s",
                "1 group" if released == 1 else f"{released} groups",
                describe_shard(queue, shard),
                "interrupted" if self._is_forced else "dead",
                self.worker_id,
                extra={
                    **(
                        {"action": "handed_back"} if self._is_forced else {"action": "leases_ended"}
                    ),
                    "queue": queue,
                    "shard": shard,
                    "leases": released,
                },
            )

    def _wait_for_work(
        self, transport: RedisTransport, config: conf.QueueConfig, index: int, shard: int
    ) -> None:
        own = [entry for entry in self._entries if (entry.queue, entry.shard) == (index, shard)]
        if own and not self._has_work_ended.wait(RENEW_AFTER_SECONDS):
            seconds = subprocesses.KILL_TIMEOUT_SECONDS + session_termination.TIMEOUT_SECONDS
            seconds += self._options.visibility_for(config)
            leases = [build_lease(entry.key, entry.token) for entry in own]
            transport.renew(leases, seconds, prefix=config.shards.prefix(shard))
        self._has_work_ended.wait()

    def _count_interruption(
        self, transport: RedisTransport, prefix: str, lease: Interruption
    ) -> Interruption:
        """Count an interruption. Return the lease to release."""
        call = partial(
            calls.worker.blame, prefix, lease.key.encode("latin-1"), lease.token, lease.ids[0]
        )
        stored = transport.perform(call())
        count = stored.interruptions + 1
        is_starved = self._exit and self._exit.is_timeout and count >= blame.MAX_INTERRUPTIONS
        is_quarantined = self._options.is_isolated or (is_starved and not stored.stage)
        transport.perform(call(blame.QUARANTINED if is_quarantined else "", interruptions=count))
        return lease._replace(is_alone=False)  # Otherwise the release would delete the count.


def _build_blame(
    prefix: str, entry: Entry, ending: Literal["unknown", "proven", "stopping"]
) -> calls.ScriptCall[calls.worker.Blame]:
    return calls.worker.blame(prefix, entry.key, entry.token, entry.message_id, ending=ending)


def _identify(entry: Entry) -> tuple[int, int, int]:
    return entry.queue, entry.shard, entry.token


def _infer_exit(entries: Sequence[Entry], overdue: Sequence[Entry]) -> ForcedExit:
    """Describe a process that crashed, or that was killed because of its `overdue` calls."""
    crashed = list(map(_identify, overdue or entries))
    interrupted = [
        Interruption(*_identify(entry), [entry.message_id], entry.key.decode("latin-1"))
        for entry in (entries if overdue else ())
        if _identify(entry) not in crashed
    ]
    return ForcedExit(crashed, interrupted, bool(overdue))


def _build_report(entries: Sequence[Entry], queue_index: int) -> tuple[int, str]:
    """Return the number of calls that a dead process was running for a queue, and their report.

    Its last heartbeat would miss a message that crashed the process soon after it started.
    """
    now = time.monotonic()
    groups: dict[tuple[float, int, str], dict[str, None]] = {}
    for entry in entries:  # The leases of a call have the same start time, thread and label.
        if entry.queue == queue_index and entry.activity is not Activity.RAN:
            key = (entry.started_at or now, entry.thread, entry.label)
            groups.setdefault(key, {})[get_group_name(entry.key)] = None
    running = (
        RunningCall(
            topic=split_label(label)[0],
            name=split_label(label)[1],
            groups=tuple(names),
            group_count=len(names),
            seconds=now - started_at,
        )
        for (started_at, _, label), names in sorted(groups.items())
    )
    return len(groups), encode_report(running, is_final=True)


def _log_failure(queue: str, shard: int, worker_id: str, error: Exception | str) -> None:
    log.warning(
        "Could not recover the leases of dead worker %s in %s; leaving them to expire: %s",
        worker_id,
        describe_shard(queue, shard),
        error,
        extra={"action": "burial_failed", "queue": queue, "shard": shard},
    )
