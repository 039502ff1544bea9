"""Run the requests of the neighbours benchmark beside a worker. Django must be set up."""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from pathlib import Path

import django
from django.core.management import call_command
from django.db import connection, transaction

from benchmarks.peers.environments import ROOT
from benchmarks.workloads import handler_log
from benchmarks.workloads.models import Note
from benchmarks.workloads.neighbour_tasks import CASES, mail
from benchmarks.workloads.project import Project
from benchmarks.workloads.servers import reset
from benchmarks.workloads.steady_requests import act_as_web_server
from groupqueue.outbox.models import KeptMessage
from support.servers import wait_until

REQUESTS_PER_SECOND = 20
TIMED_REQUESTS = 50
UNTIMED_REQUESTS = 14
"""These cover the stall at the start of each case, and the recovery from it."""
STALL_SECONDS = 0.3
TIMEOUT_SECONDS = 120

_request_numbers = itertools.count()


def measure(
    project: Project, process_counts: Sequence[int], rounds: int, scale: float
) -> dict[str, dict[int, list[float]]]:
    """Return each round's median start of the mails in ms, by case and number of processes."""
    reset(project)
    call_command("migrate", run_syncdb=True, verbosity=0)
    timed_requests = max(round(TIMED_REQUESTS * scale), 1)
    starts_ms: dict[str, dict[int, list[float]]] = {
        case: {count: [] for count in process_counts} for case in CASES
    }
    with _running_worker(), tempfile.NamedTemporaryFile() as journal:
        for count in process_counts:
            with _web_processes(count, journal.name) as processes:
                for seed, case in itertools.product(range(rounds), CASES):
                    start_ms = _measure_case(processes, journal.name, case, timed_requests, seed)
                    starts_ms[case][count].append(start_ms)
    return starts_ms


@contextlib.contextmanager
def _running_worker() -> Iterator[None]:
    options = ["--processes=2", "--concurrency=4", "--conn-max-age=600", "--verbosity=0"]
    command = [sys.executable, "-m", "django", "run_group_workers", *options]
    with subprocess.Popen(command, cwd=ROOT) as worker:
        try:
            yield
        finally:
            worker.terminate()


@contextlib.contextmanager
def _web_processes(count: int, journal: str) -> Iterator[list[Executor]]:
    """Start web processes, and warm up each of them with a request for every case."""
    context = multiprocessing.get_context("spawn")
    with contextlib.ExitStack() as stack:
        processes: list[Executor] = [
            stack.enter_context(ProcessPoolExecutor(1, context, initializer=django.setup))
            for _ in range(count)
        ]
        futures = [process.submit(act_as_web_server) for process in processes]
        for future in futures:
            future.result()
        for case in CASES:
            _run_schedules(processes, journal, case, [{next(_request_numbers): 0} for _ in futures])
        yield processes


def _measure_case(
    processes: Sequence[Executor], journal: str, case: str, timed_requests: int, seed: int
) -> float:
    """Return the mails' median start in ms. With one seed, all cases have the same arrivals."""
    generator = random.Random(seed)  # noqa: S311
    numbers = list(itertools.islice(_request_numbers, UNTIMED_REQUESTS + timed_requests))
    schedules: list[dict[int, float]] = [{} for _ in processes]
    due_at = time.monotonic()
    for number in numbers:
        due_at += generator.expovariate(REQUESTS_PER_SECOND)
        schedules[int(generator.random() * len(schedules))][number] = due_at
    waits_ms = _run_schedules(processes, journal, case, schedules, has_stall=True)
    return statistics.median(waits_ms[number] for number in numbers[UNTIMED_REQUESTS:])


def _run_schedules(
    processes: Sequence[Executor],
    journal: str,
    case: str,
    schedules: Sequence[Mapping[int, float]],
    *,
    has_stall: bool = False,
) -> dict[int, float]:
    """Run each process's requests. Return how long each mail took to start, by request number."""
    futures = [
        process.submit(_run_requests, journal, case, schedule)
        for process, schedule in zip(processes, schedules, strict=True)
    ]
    if has_stall:  # Senders only depend on each other once they have fallen behind.
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(f"LOCK {KeptMessage._meta.db_table}")
            time.sleep(STALL_SECONDS)
    requested_at: dict[int, float] = {}
    for future in futures:
        requested_at |= future.result()
    wait_until(
        lambda: requested_at.keys() <= _read_starts(journal).keys(),
        "the mails to start",
        seconds=TIMEOUT_SECONDS,
    )
    started_at = _read_starts(journal)
    return {number: (started_at[number] - at) * 1000 for number, at in requested_at.items()}


def _run_requests(journal: str, case: str, schedule: Mapping[int, float]) -> dict[int, float]:
    """Run each request when it is due, and return when it began, by request number."""
    requested_at = {}
    for number, due_at in schedule.items():
        time.sleep(max(due_at - time.monotonic(), 0))
        requested_at[number] = time.monotonic()
        with transaction.atomic():
            Note.objects.create(number=number)
            CASES[case](number)
            mail.enqueue(journal, number)
    return requested_at


def _read_starts(journal: str) -> dict[int, float]:
    with Path(journal).open("rb") as file:
        return {entry.account: entry.started_at for entry in handler_log.read(file)}
