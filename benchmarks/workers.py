"""Measure worker throughput, wake-up latency and idle traffic.

Workers are started with `run_group_workers`. Timings come from timestamps recorded by the handlers
in benchmarks/handlers.py, so process startup and shutdown are excluded.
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
from benchmarks.handlers import COMPUTE, NOOP, SAMPLES_KEY, WAKE, decode_samples
from benchmarks.memory import resident_bytes
from benchmarks.metrics import (
    GROUPS,
    MESSAGES_PER_SECOND,
    MILLISECONDS,
    PAYLOAD,
    Bench,
    Benchmark,
    Reading,
    fetch_call,
    publish_call,
)
from benchmarks.report import Comparison
from groupqueue import Outgoing, get_queue

WAKE_SAMPLES = 200
COLD_SAMPLES = 50
IDLE_SECONDS = 6.0
TIMEOUT_SECONDS = 90.0
STOP_SECONDS = 20.0


class Load(NamedTuple):
    """A worker configuration and the backlog that it drains."""

    processes: int
    concurrency: int
    topic: str
    messages: int

    @property
    def name(self) -> str:
        """The benchmark's name in the report."""
        plural = "es" if self.processes > 1 else ""
        kind = "_computing" if self.topic == COMPUTE else ""
        return f"worker_{self.processes}_process{plural}_concurrency_{self.concurrency}{kind}"


ONE_BY_ONE = Load(1, 1, NOOP, 10_000)
ONE_PROCESS, TWO_PROCESSES = Load(1, 16, NOOP, 20_000), Load(2, 16, NOOP, 40_000)
ONE_COMPUTING, TWO_COMPUTING = Load(1, 16, COMPUTE, 10_000), Load(2, 16, COMPUTE, 20_000)
LOADS = (ONE_BY_ONE, ONE_PROCESS, TWO_PROCESSES, ONE_COMPUTING, TWO_COMPUTING)
PROCESS_COMPARISONS = (
    Comparison("two_processes_to_one", TWO_PROCESSES.name, ONE_PROCESS.name),
    Comparison("two_computing_processes_to_one", TWO_COMPUTING.name, ONE_COMPUTING.name),
)


def get_benchmarks() -> list[Benchmark]:
    return [
        *(
            Benchmark(load.name, partial(drain, load), partial(fetch_call, load.concurrency))
            for load in LOADS
        ),
        Benchmark("idle_worker", idle_worker, partial(publish_call, 1)),
    ]


def drain(load: Load, bench: Bench) -> Sequence[Reading]:
    """Measure messages per second while all worker processes are running."""
    count = bench.scaled(load.messages)
    groupqueue.publish_many(
        Outgoing(load.topic, PAYLOAD, group=f"group-{number % GROUPS:07d}")
        for number in range(count)
    )
    bench.meter.reset()
    options = ("--burst", f"--processes={load.processes}", f"--concurrency={load.concurrency}")
    with _worker(*options) as worker:
        worker.wait(TIMEOUT_SECONDS)
    cost = bench.meter.read()
    timestamps = _read_samples(bench, count)
    return [Reading(load.name, _rate(timestamps), MESSAGES_PER_SECOND, cost, count)]


def idle_worker(bench: Bench) -> Sequence[Reading]:
    """Measure an idle worker's publish-to-handler latency and its command rate.

    The publisher, server and worker are left idle before each message. For a fair comparison, the
    baseline is a plain Redis round trip after a similar idle period.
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
    (waits_ns,) = _read_samples(bench, warm_up + count)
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


def measure_worker_memory(bench: Bench, count: int, *, warm_up: int) -> tuple[int, int]:
    """Drain a backlog and return the worker's memory use after the warm-up and at the end."""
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
    """Run a worker, and stop it when the block exits."""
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
            process.kill()  # The supervisor's children detect this and exit.
            process.wait()
    if process.returncode:
        raise RuntimeError(f"the worker exited with code {process.returncode}")


def _wait_for(bench: Bench, counter: str, target: int, worker: subprocess.Popen[bytes]) -> None:
    """Wait until the number of registered workers or acknowledged messages reaches `target`."""
    prefix, client = bench.transport.prefix, bench.client
    seen, deadline = 0, time.monotonic() + TIMEOUT_SECONDS
    while True:
        before = seen
        if counter == "workers":
            seen = client.zcard(f"{prefix}:workers")
        else:
            seen = int(client.hget(f"{prefix}:stats", counter) or 0)
        if seen >= target:
            return
        if seen > before:  # Reset the timeout on progress, since large backlogs take longer.
            deadline = time.monotonic() + TIMEOUT_SECONDS
        if worker.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"expected {counter} to reach {target}, got {seen}")
        time.sleep(0.02)


def _read_samples(bench: Bench, count: int) -> list[array[int]]:
    """Return the samples of each process that handled messages."""
    rows: list[Any] = bench.client.lrange(SAMPLES_KEY, 0, -1)
    by_process = [samples for samples in decode_samples(rows) if samples]
    handled = sum(len(samples) for samples in by_process)
    if handled != count:
        raise RuntimeError(f"the worker handled {handled} messages; {count} were published")
    return by_process


def _rate(timestamps_ns: list[array[int]]) -> float:
    """Return the messages per second during the period when all processes were active."""
    started = max(samples[0] for samples in timestamps_ns)
    ended = min(samples[-1] for samples in timestamps_ns)
    if started >= ended:  # With few messages, the processes may not have worked at the same time.
        started, ended = (
            min(samples[0] for samples in timestamps_ns),
            max(samples[-1] for samples in timestamps_ns),
        )
    handled = sum(
        started < timestamp <= ended for samples in timestamps_ns for timestamp in samples
    )
    return handled / max(ended - started, 1) * 1e9
