"""Measure one round of the flood benchmark. Django must be set up."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import django
from django.core.management import call_command
from django.db import connection, transaction

from benchmarks.peers.environments import ROOT
from benchmarks.workloads import flood_tasks, handler_log
from benchmarks.workloads.flood_tasks import MAIL, RESET, THREADS
from benchmarks.workloads.models import Note
from benchmarks.workloads.project import Project
from benchmarks.workloads.servers import add_latency, reset
from groupqueue.outbox.queries import create_database_name
from groupqueue.tasks import enqueue_many
from support.servers import wait_until

BACKLOG = 20_000
TIMED_CALLS = 800
WARM_UP_CALLS = 30 * THREADS
TRANSACTION_SIZE = 250
WORKER_PROCESSES = 2
WEB_PROCESSES = 4
REQUESTS_PER_KIND = 150
"""For each web process."""
MEAN_PAUSE_SECONDS = 0.03
LATENCY_SECONDS = 0.001
TIMEOUT_SECONDS = 120


def measure(project: Project, scale: float) -> dict[str, float]:
    """Return the figures of one round."""
    timed_calls = max(round(TIMED_CALLS * scale), 2 * THREADS)
    min_backlog = timed_calls + 2 * WARM_UP_CALLS
    with _flood(project, flood_tasks.unlimited_mail, min_backlog) as journal:
        unlimited_rate = _measure_rate(journal, timed_calls)
    backlog = max(round(BACKLOG * scale), min_backlog)
    with _flood(project, flood_tasks.limited_mail, backlog) as journal:
        limited_rate = _measure_rate(journal, timed_calls)
        mails_first = _count_mails_before_reset(journal)
        times_ms = _time_requests(project, journal, max(round(REQUESTS_PER_KIND * scale), 5))
    figures = {"mails_first": mails_first, "rate_ratio": limited_rate / unlimited_rate}
    for average in (statistics.median, statistics.mean):
        baseline_ms = average(times_ms["none"])
        limited_ms = average(times_ms["limited"]) - baseline_ms
        grouped_ms = average(times_ms["grouped"]) - baseline_ms
        figures[f"{average.__name__}_limited_ms"] = limited_ms
        figures[f"{average.__name__}_request_ratio"] = limited_ms / grouped_ms
    return figures


@contextlib.contextmanager
def _flood(project: Project, task: Any, count: int) -> Iterator[str]:
    """Enqueue a backlog on empty servers and run a worker. Yield the path of the tasks' log."""
    connection.close()
    reset(project)
    call_command("migrate", run_syncdb=True, verbosity=0)
    # This process remembers the name of the deleted database, and the worker must use the same.
    create_database_name("default")
    command = [
        *(sys.executable, "-m", "django", "run_group_workers", "--verbosity=0"),
        f"--processes={WORKER_PROCESSES}",
        f"--concurrency={THREADS // WORKER_PROCESSES}",
        "--conn-max-age=600",
    ]
    with tempfile.NamedTemporaryFile() as journal:
        for start in range(0, count, TRANSACTION_SIZE):
            enqueue_many(task, [(journal.name,)] * min(TRANSACTION_SIZE, count - start))
        with subprocess.Popen(command, cwd=ROOT) as worker:
            try:
                yield journal.name
            finally:
                worker.terminate()


def _measure_rate(journal: str, count: int) -> float:
    last = WARM_UP_CALLS + count
    starts = _wait_for_starts(journal, MAIL, last + 1)
    return count / (starts[last] - starts[WARM_UP_CALLS])


def _count_mails_before_reset(journal: str) -> int:
    enqueued_at = time.monotonic()
    flood_tasks.reset_password.enqueue(journal)
    [started_at] = _wait_for_starts(journal, RESET, 1)
    time.sleep(10 * flood_tasks.MAIL_SECONDS)  # A call is only logged when it ends.
    return sum(enqueued_at < at < started_at for at in _read_starts(journal, MAIL))


def _time_requests(project: Project, journal: str, count: int) -> dict[str, list[float]]:
    context = multiprocessing.get_context("spawn")
    with (
        add_latency(project, LATENCY_SECONDS) as (distant, _),
        mock.patch.dict(os.environ, distant.variables),
        ProcessPoolExecutor(WEB_PROCESSES, context, initializer=django.setup) as pool,
    ):
        parts = list(pool.map(partial(_run_requests, journal, count), range(WEB_PROCESSES)))
    return {kind: [time_ms for part in parts for time_ms in part[kind]] for kind in parts[0]}


def _run_requests(journal: str, count: int, seed: int) -> dict[str, list[float]]:
    """Time each kind of request. They are shuffled, so that all meet the same load."""
    generator = random.Random(seed)  # noqa: S311
    times_ms: dict[str, list[float]] = {"none": [], "grouped": [], "limited": []}
    for _ in range(count + 1):
        for kind in generator.sample(list(times_ms), len(times_ms)):
            time.sleep(generator.expovariate(1 / MEAN_PAUSE_SECONDS))
            started_at = time.monotonic()
            with transaction.atomic():
                note = Note.objects.create(number=0)
                if kind == "grouped":
                    flood_tasks.grouped_mail.enqueue(journal, note.pk)
                elif kind == "limited":
                    flood_tasks.limited_mail.enqueue(journal)
            times_ms[kind].append((time.monotonic() - started_at) * 1000)
    return {kind: values[1:] for kind, values in times_ms.items()}  # The first ones connect.


def _wait_for_starts(journal: str, kind: int, count: int) -> list[float]:
    wait_until(lambda: len(_read_starts(journal, kind)) >= count, "calls", seconds=TIMEOUT_SECONDS)
    return _read_starts(journal, kind)


def _read_starts(journal: str, kind: int) -> list[float]:
    with Path(journal).open("rb") as file:
        return sorted(entry.started_at for entry in handler_log.read(file) if entry.account == kind)
