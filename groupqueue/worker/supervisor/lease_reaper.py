"""Clean up after crashed worker processes.

Their groups can then be claimed immediately instead of after the visibility timeout.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Sequence
from functools import partial

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.display_names import split_label
from groupqueue.core.inspection.running_calls import RunningCall, encode_report
from groupqueue.exceptions import GroupQueueError, HandlerTimeout
from groupqueue.transport.connections import new_transport
from groupqueue.worker import subprocesses, timeouts
from groupqueue.worker.background_threads import ThreadGroup
from groupqueue.worker.board import Activity, Entry
from groupqueue.worker.logs import MAX_LOGGED_INTERRUPTIONS, describe_shard
from groupqueue.worker.supervisor.process_slot import ProcessSlot

log = logging.getLogger("groupqueue.worker")


class Reaper:
    """Cleans up after crashed worker processes without blocking the supervisor."""

    def __init__(self, queues: Sequence[str]) -> None:
        self._queues = queues
        self._threads = ThreadGroup()

    def reap(self, slot: ProcessSlot) -> None:
        """Kill a dead process's subprocesses, then end its leases using one thread per shard."""
        worker_id, board = slot.status["worker_id"], slot.board
        subprocesses.kill_tagged(slot.status.get("tag", ()))
        # A process from before an upgrade doesn't use the board, so all of its leases count.
        entries = board.read_all() if board is not None and board.pulsed_at else None
        self._log_running(worker_id, entries or ())
        # The process only lists the queues that have more shards than their SHARDS setting.
        shards = slot.status.get("shards", {})
        for index, queue in enumerate(self._queues):
            report = calls.worker.NO_REPORT if entries is None else _build_report(entries, index)
            for shard in range(shards.get(queue) or conf.get_config(queue).shards.setting):
                own = [
                    entry for entry in entries or () if (entry.queue, entry.shard) == (index, shard)
                ]
                hangs = [hang for hang in slot.hangs if hang[0] in own]
                started = None if entries is None else [entry.token for entry in own]
                key, name = (queue, shard, worker_id), f"groupqueue-reaper-{queue}-{shard}"
                reap = partial(
                    _reap_shard,
                    *key,
                    started,
                    hangs,
                    report=calls.worker.NO_REPORT if shard else report,
                )
                try:
                    self._threads.start(key, reap, name=name)
                except RuntimeError as error:  # The thread limit has been reached.
                    _log_failure(queue, shard, worker_id, error)

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for pending cleanups to finish."""
        self._threads.join(seconds)

    def _log_running(self, worker_id: str, entries: Sequence[Entry]) -> None:
        running = [entry for entry in entries if entry.activity is not Activity.RAN]
        described = [
            f"group {timeouts.get_group(entry)!r} of queue {self._queues[entry.queue]!r}"
            f" ({split_label(entry.label)[1] or 'decoding or importing'})"
            for entry in running[:MAX_LOGGED_INTERRUPTIONS]
        ]
        if omitted := len(running) - len(described):
            described.append(f"and {omitted} more")
        if running:
            groups = [timeouts.get_group(entry) for entry in running[:MAX_LOGGED_INTERRUPTIONS]]
            log.warning(
                "Dead worker %s was running %s",
                worker_id,
                ", ".join(described),
                extra={"action": "calls_crashed", "groups": groups},
            )


def _build_report(entries: Sequence[Entry], queue_index: int) -> tuple[int, str]:
    """Return the number of calls that a dead process was running for a queue, and their report.

    Its last heartbeat would miss a message that crashed the process soon after it started.
    """
    now = time.monotonic()
    groups: dict[tuple[float, int, str], dict[str, None]] = {}
    for entry in entries:  # The leases of a call have the same start time, thread and label.
        if entry.queue == queue_index and entry.activity is not Activity.RAN:
            key = (entry.started_at or now, entry.thread, entry.label)
            groups.setdefault(key, {})[timeouts.get_group(entry)] = None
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


def _reap_shard(
    queue: str,
    shard: int,
    worker_id: str,
    started: Collection[int] | None,
    hangs: Sequence[tuple[Entry, HandlerTimeout, bool]],
    *,
    report: tuple[int, str],
) -> None:
    """End a dead worker's leases on one shard, and unregister the worker.

    Only the leases whose tokens are in `started` count as crashes. Requests still in transit have
    no effect: their settlements refer to ended leases, and their claims are rejected.
    """
    config = conf.get_config(queue)
    prefix = config.shards.prefix(shard)
    try:
        transport = new_transport(queue, fail_fast=True)
        try:
            for entry, timeout, is_cause in hangs:
                transport.perform(timeouts.record(prefix, entry, timeout, is_cause=is_cause))
            expired = transport.recover(
                worker_id,
                0,
                calls.worker.ALL_FETCHES,
                is_dead=True,
                prefix=prefix,
                started=started,
                rates=config.rates,
            )
            transport.perform(calls.worker.depart(prefix, worker_id, is_lost=True, report=report))
        finally:
            transport.close()
    except (GroupQueueError, OSError) as error:
        _log_failure(queue, shard, worker_id, error)
        return
    if expired:
        log.info(
            "Recovered %s in %s from dead worker %s",
            "1 group" if expired == 1 else f"{expired} groups",
            describe_shard(queue, shard),
            worker_id,
            extra={"action": "leases_ended", "queue": queue, "shard": shard, "leases": expired},
        )


def _log_failure(queue: str, shard: int, worker_id: str, error: Exception) -> None:
    log.warning(
        "Could not recover the leases of dead worker %s in %s; leaving them to expire: %s",
        worker_id,
        describe_shard(queue, shard),
        error,
        extra={"action": "burial_failed", "queue": queue, "shard": shard},
    )
