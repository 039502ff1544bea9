"""The phases of a run: inject faults under load, drain the queue, and check the result."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from django.apps import apps
from django.db import Error, connection

from groupqueue import get_queue
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox.models import OutgoingMessage
from proof.commits import controls
from proof.commits.cancels import DeepGroup, watch_calm_period
from proof.commits.defect_faults import DefectFaults
from proof.commits.durable_faults import DurableFaults, LongSnapshot
from proof.commits.faults import ClusterFaults, FaultFunction, ProcessFaults, process_fault_lock
from proof.commits.loss_faults import LossFaults
from proof.commits.message_actions import MessageOperator
from proof.commits.models import Effect
from proof.commits.report import build_report, count_exercised
from proof.commits.resharder import Resharder
from proof.commits.state import (
    CONFIG,
    DRAINING,
    FAULTS_STARTED,
    record,
    record_crash,
    seeded_random,
)
from proof.commits.task_results import ResultWatcher
from proof.commits.workload import (
    MAX_BACKLOG,
    count_backlog,
    set_rates,
    shuffle_forever,
)
from proof.soak.processes import Processes
from support.clusters import Cluster
from support.databases import PostgreSQL
from support.servers import wait_until

WORKERS = (
    ("--processes=1", "--concurrency=6"),
    ("--processes=1", "--concurrency=3", "--batch=20"),
)
# Without DURABLE, lost messages count as a backlog and stop the publishers, so waiting is futile.
MAX_OVERTIME_SECONDS = 0.0 if CONFIG.has_losses and not CONFIG.is_durable else 300.0
MAX_DRAIN_SECONDS = 180.0
MAX_RECOVERY_SECONDS, QUICK_RECOVERY_SECONDS = 10.0, 4.0
# Without this pause, the workers of a long run would spend most of their time restarting.
DEFECT_PAUSE_SECONDS = 8.0
CANCELLERS, QUICK_CANCELLERS = 3, 2
# Restoring the group must take more than one call.
DEPTH, QUICK_DEPTH = 2000, 510
# The lengths of the period before the faults and of the long snapshot, relative to the faults'.
CALM_SHARE, SNAPSHOT_SHARE = 0.05, 0.4


def run_scenario(
    database: PostgreSQL, cluster: Cluster, seconds: float, *, is_quick: bool
) -> dict[str, Any]:
    """Inject faults until the time is up and coverage is complete, then return the report."""
    durations: dict[str, float] = {}

    @contextlib.contextmanager
    def phase(name: str) -> Iterator[None]:
        started = time.monotonic()
        yield
        durations[name] = round(time.monotonic() - started, 1)

    cancellers = (QUICK_CANCELLERS if is_quick else CANCELLERS) if CONFIG.is_durable else 0
    processes = Processes(CONFIG, workers=WORKERS, cancellers=cancellers, package="proof.commits")
    resharder, message_operator = Resharder(), MessageOperator()
    process_faults = ProcessFaults(processes, database).all
    cluster_faults = ClusterFaults(processes, cluster, resharder).all
    defect_faults = DefectFaults().quick if is_quick else DefectFaults().all
    if CONFIG.has_losses:
        parts = (processes, cluster, resharder, message_operator)
        losses = DurableFaults(*parts, database) if CONFIG.is_durable else LossFaults(*parts)
        cluster_faults = losses.quick if is_quick else losses.all
        if is_quick:
            process_faults = defect_faults = ()
    names = [fault.__name__ for fault in (*process_faults, *cluster_faults, *defect_faults)]
    set_rates()
    deep_group = DeepGroup(QUICK_DEPTH if is_quick else DEPTH) if CONFIG.is_durable else None
    with contextlib.ExitStack() as stack:
        stack.callback(processes.close)
        stack.callback(resharder.close)
        processes.start()
        wait_until(Effect.objects.exists, "the first effect", seconds=MAX_DRAIN_SECONDS)
        background = _make_background_threads(message_operator, seconds)
        for thread in (ResultWatcher(), *background):
            thread.start()
            stack.callback(thread.stop)
        if CONFIG.is_durable:
            with phase("calm"):
                controls.wait_for_copied_rates(MAX_DRAIN_SECONDS)
                watch_calm_period(cluster, seconds * CALM_SHARE)
        with phase("faults"):
            FAULTS_STARTED.touch()
            deadline = time.monotonic() + seconds
            recovery_seconds = QUICK_RECOVERY_SECONDS if is_quick else MAX_RECOVERY_SECONDS
            make = partial(Injector, deadline=deadline, recovery_seconds=recovery_seconds)
            injectors = (
                make("processes", process_faults, lock=process_fault_lock),
                make("cluster", cluster_faults),
                make("defects", defect_faults, pause_seconds=DEFECT_PAUSE_SECONDS),
            )
            for injector in injectors:
                injector.start()
                stack.callback(injector.stop)
            for injector in injectors:
                injector.join()
            connection.close()
            _wait_for_coverage(resharder, deadline + MAX_OVERTIME_SECONDS, is_quick=is_quick)
            for thread in background:
                thread.stop()
        with phase("drain"), record_crash():
            _drain(processes, resharder, deep_group)
    with phase("check"):
        report = build_report(names, is_quick=is_quick)
    return {"seed": CONFIG.seed, "seconds": durations, **report}


class Injector(threading.Thread):
    """Injects faults one at a time.

    After the deadline, it only injects the faults that haven't taken effect yet. Once all of them
    have, it waits an extra `pause_seconds` before each fault.
    """

    def __init__(
        self,
        name: str,
        faults: Sequence[FaultFunction],
        *,
        deadline: float,
        recovery_seconds: float,
        lock: contextlib.AbstractContextManager[Any] | None = None,
        pause_seconds: float = 0.0,
    ) -> None:
        super().__init__(name=name, daemon=True)
        self._faults = faults
        self._deadline = deadline
        self._recovery_seconds = recovery_seconds
        self._fault_lock = lock or contextlib.nullcontext()
        self._pause_seconds = pause_seconds
        self._stopping = threading.Event()

    @record_crash()
    def run(self) -> None:
        rng, missing = seeded_random(self.name), set(self._faults)
        for fault in shuffle_forever(self._faults, rng) if self._faults else ():
            overtime = time.monotonic() - self._deadline
            if overtime > (MAX_OVERTIME_SECONDS if missing else 0):
                return
            if overtime > 0 and fault not in missing:
                continue
            self._wait_for_recovery()
            if self._stopping.wait(rng.uniform(0.1, 1.0) + (0 if missing else self._pause_seconds)):
                return
            with self._fault_lock:
                record("fault_started", name=fault.__name__, at=time.time())
                if fault():
                    record(f"faults.{fault.__name__}")
                    missing.discard(fault)

    def stop(self) -> None:
        """Stop once the current fault has finished."""
        self._stopping.set()
        self.join()

    def _wait_for_recovery(self) -> None:
        """Wait for the workers to catch up, which takes a while on a slow machine.

        This ensures that faults occur while messages are being handled.
        """
        deadline = time.monotonic() + self._recovery_seconds
        with contextlib.suppress(Error), contextlib.closing(connection):
            while count_backlog() > MAX_BACKLOG * 0.8 and time.monotonic() < deadline:
                time.sleep(0.2)


def _make_background_threads(
    message_operator: MessageOperator, seconds: float
) -> list[MessageOperator | controls.Periodic | LongSnapshot]:
    threads = [message_operator, controls.RateWatcher()] if CONFIG.has_losses else []
    if CONFIG.is_durable:
        return [*threads, controls.Pauser(), LongSnapshot(seconds * (CALM_SHARE + SNAPSHOT_SHARE))]
    return threads


def _wait_for_coverage(resharder: Resharder, deadline: float, *, is_quick: bool) -> None:
    while time.monotonic() < deadline:
        resharder.wait()
        exercised = count_exercised(faults=(), is_quick=is_quick)
        missing = [key for key, count in exercised.items() if not count]
        if not missing:
            return
        if any(key.startswith("reshards.") for key in missing):
            resharder.start()
        time.sleep(0.5)


def _drain(processes: Processes, resharder: Resharder, deep_group: DeepGroup | None) -> None:
    DRAINING.touch()
    hung = processes.stop("publisher", "canceller")
    resharder.wait()
    deadline = time.monotonic() + MAX_DRAIN_SECONDS
    while remaining := _describe_remaining():
        if time.monotonic() > deadline:
            record("violation", check="not_drained", text=remaining)
            break
        if deep_group:
            deep_group.cancel_remaining()
        time.sleep(0.2)
    for name in (*hung, *processes.stop("worker", "operator")):
        record("violation", check="hung", text=f"{name} did not exit on SIGTERM")
    for fault in get_queue().audit().faults:
        if fault.level == "error":
            record("violation", check="audit", text=f"{fault.subject} {fault.name}: {fault.text}")


def _describe_remaining() -> str:
    """Describe the unfinished work, or return an empty string if there is none.

    The outbox, the schedule, the queue and the dead letters are read in the order in which messages
    pass through them, so no message is missed. Only a handler can add an outbox row in the
    meantime. That is detected too, because the handler commits an Effect row along with it.
    """
    queue, effects = get_queue(), Effect.objects.count()
    try:
        counts = {"outbox": OutgoingMessage.objects.count(), "scheduled": queue.scheduled().total}
        snapshot = queue.snapshot()
        counts["missing rate limits"] = len(controls.find_missing_rates())
    except GroupQueueError as error:
        return repr(error)
    counts["queued"] = sum(tier.messages for tier in snapshot.tiers)
    counts["dead letters"] = snapshot.dead_letters
    if CONFIG.is_durable:
        counts["kept rows"] = apps.get_model("groupqueue_outbox.KeptMessage").objects.count()
        counts["copied pauses and stops"] = len(controls.list_copies(controls.PAUSE, controls.STOP))
    counts["new effects"] = Effect.objects.count() - effects
    return ", ".join(f"{stage}: {count}" for stage, count in counts.items() if count)
