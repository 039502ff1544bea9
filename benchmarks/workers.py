"""How fast are workers, how quickly does an idle one start a handler, and what does it send?

Workers run as users run them, with `manage.py run_group_workers`. Their handlers note when each
message came (benchmarks/handlers.py), so the start and the end of a process do not count.
"""

from __future__ import annotations

import contextlib
import os
import random
import statistics
import subprocess
import sys
import time
from array import array
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import groupqueue
from benchmarks.handlers import COMPUTE, NOTES_KEY, NOTHING, WAKE, notes_from
from benchmarks.memory import resident_bytes
from benchmarks.metrics import (
    GROUPS,
    MESSAGES_PER_SECOND,
    MILLISECONDS,
    PAYLOAD,
    Bench,
    Figure,
    Reading,
    publish_call,
    turn_call,
)
from benchmarks.report import Comparison
from groupqueue import Outgoing, get_queue

WAKE_SAMPLES = 200
COLD_SAMPLES = 50
IDLE_SECONDS = 6.0
LONGEST_RUN_SECONDS = 90.0
STOP_SECONDS = 20.0


class Load(NamedTuple):
    """What a worker has to do."""

    processes: int
    concurrency: int
    topic: str
    messages: int

    @property
    def name(self) -> str:
        """The name of its figure."""
        plural = "es" if self.processes > 1 else ""
        kind = "_computing" if self.topic == COMPUTE else ""
        return f"worker_{self.processes}_process{plural}_concurrency_{self.concurrency}{kind}"


ONE_BY_ONE = Load(1, 1, NOTHING, 10_000)
ONE, TWO = Load(1, 16, NOTHING, 20_000), Load(2, 16, NOTHING, 40_000)
ONE_COMPUTING, TWO_COMPUTING = Load(1, 16, COMPUTE, 10_000), Load(2, 16, COMPUTE, 20_000)
LOADS = (ONE_BY_ONE, ONE, TWO, ONE_COMPUTING, TWO_COMPUTING)
SECOND_PROCESS = (
    Comparison("two_processes_to_one", TWO.name, ONE.name),
    Comparison("two_computing_processes_to_one", TWO_COMPUTING.name, ONE_COMPUTING.name),
)


def figures() -> list[Figure]:
    """Return this module's figures."""
    return [
        *(
            Figure(load.name, partial(drain, load), partial(turn_call, load.concurrency))
            for load in LOADS
        ),
        Figure("idle_worker", idle_worker, partial(publish_call, 1)),
    ]


def drain(load: Load, bench: Bench) -> Sequence[Reading]:
    """Messages per second from the first to the last handler, all processes running."""
    count = bench.scaled(load.messages)
    groupqueue.publish_many(
        Outgoing(load.topic, PAYLOAD, group=f"group-{number % GROUPS:07d}")
        for number in range(count)
    )
    bench.meter.reset()
    options = ("--burst", f"--processes={load.processes}", f"--concurrency={load.concurrency}")
    with _worker(*options) as worker:
        worker.wait(LONGEST_RUN_SECONDS)
    cost = bench.meter.read()
    moments = _notes(bench, count)
    return [Reading(load.name, _rate(moments), MESSAGES_PER_SECOND, cost, count)]


def idle_worker(bench: Bench) -> Sequence[Reading]:
    """How long an idle worker takes from publish to handler, and how many commands it sends.

    Publisher, server and worker have all slept before. So a bare round trip after a pause is
    measured as well.
    """
    count = bench.scaled(WAKE_SAMPLES)
    warm_up = 10
    with _worker("--concurrency=1") as worker:
        _wait_for(bench, "workers", 1, worker)
        for _ in range(warm_up + count):
            _pause()
            groupqueue.publish(WAKE, {"sent_ns": time.monotonic_ns()}, group="a")
        _wait_for(bench, "acked", warm_up + count, worker)
        bare_ms = [_cold_round_trip_ms(bench) for _ in range(bench.scaled(COLD_SAMPLES))]
        bench.meter.reset()
        started = time.monotonic()
        time.sleep(bench.scaled_seconds(IDLE_SECONDS))
        commands = bench.meter.read().sent / (time.monotonic() - started)
    (waits_ns,) = _notes(bench, warm_up + count)
    waits_ms = sorted(nanoseconds / 1e6 for nanoseconds in waits_ns[warm_up:])
    return [
        Reading("wake_up_p50", statistics.median(waits_ms), MILLISECONDS),
        Reading("wake_up_p99", waits_ms[int(len(waits_ms) * 0.99)], MILLISECONDS),
        Reading("bare_round_trip_after_a_pause", statistics.median(bare_ms), MILLISECONDS),
        Reading("idle_worker_commands", commands, "commands/s"),
    ]


def _pause() -> None:
    time.sleep(random.uniform(0.005, 0.015))  # noqa: S311


def _cold_round_trip_ms(bench: Bench) -> float:
    _pause()
    started = time.perf_counter()
    bench.client.eval("return 1", 0)
    return (time.perf_counter() - started) * 1000


def drain_watched(bench: Bench, count: int, *, warm_up: int) -> tuple[int, int]:
    """Drain a backlog; return the worker's bytes after the first messages and after all."""
    with _worker("--concurrency=16", "--batch=32") as worker:
        _wait_for(bench, "workers", 1, worker)
        _wait_for(bench, "acked", warm_up, worker)
        [process] = get_queue("default").snapshot().workers
        pid = int(process.fields["pid"])
        warm = resident_bytes(pid)
        _wait_for(bench, "acked", count, worker)
        return warm, resident_bytes(pid)


@contextlib.contextmanager
def _worker(*options: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a worker; at the end of the block it is stopped, if it has not ended by itself."""
    process = subprocess.Popen(
        [sys.executable, "-m", "django", "run_group_workers", "--verbosity=0", *options],
        cwd=Path(__file__).parent.parent,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "benchmarks.settings"},
        stdin=subprocess.DEVNULL,
    )
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()  # Its worker processes notice that and exit.
            process.wait()
    if process.returncode:
        raise RuntimeError(f"the worker ended with exit code {process.returncode}")


def _wait_for(bench: Bench, what: str, wanted: int, worker: subprocess.Popen[bytes]) -> None:
    """Return once so many workers are registered, or so many messages are acked."""
    prefix, client = bench.transport.prefix, bench.client
    seen, deadline = 0, time.monotonic() + LONGEST_RUN_SECONDS
    while True:
        before = seen
        if what == "workers":
            seen = client.zcard(f"{prefix}:workers")
        else:
            seen = int(client.hget(f"{prefix}:stats", what) or 0)
        if seen >= wanted:
            return
        if seen > before:  # A million messages may take longer than the limit.
            deadline = time.monotonic() + LONGEST_RUN_SECONDS
        if worker.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"the worker got to {seen} of {wanted} {what}")
        time.sleep(0.02)


def _notes(bench: Bench, count: int) -> list[array[int]]:
    """Return the notes of each process that has handled messages."""
    rows: list[Any] = bench.client.lrange(NOTES_KEY, 0, -1)
    notes = [note for note in notes_from(rows) if note]
    noted = sum(len(note) for note in notes)
    if noted != count:
        raise RuntimeError(f"the worker handled {noted} messages; {count} were published")
    return notes


def _rate(moments_ns: list[array[int]]) -> float:
    """Return the messages per second while all processes were handling."""
    started = max(note[0] for note in moments_ns)
    ended = min(note[-1] for note in moments_ns)
    if started >= ended:  # With few messages, the processes may not have worked at the same time.
        started, ended = min(note[0] for note in moments_ns), max(note[-1] for note in moments_ns)
    handled = sum(started < moment <= ended for note in moments_ns for moment in note)
    return handled / max(ended - started, 1) * 1e9
