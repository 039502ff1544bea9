"""Shared code for the peers' benchmark programs. Uses only the standard library.

A program reads its job from the environment, so that its child processes can read it too, and
writes its result to stdout as a line of JSON. It exits when stdin is closed, so it never outlives
the runner.
"""

from __future__ import annotations

import csv
import functools
import gzip
import itertools
import json
import os
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

JOB_VARIABLE = "GROUPQUEUE_PEERS_JOB"
FLIGHTS = Path(__file__).parents[2] / "demo" / "data" / "flights-2013-01.csv.gz"
SMALL = "13 bytes long"
GROUPS = 1000


class Job(NamedTuple):
    """The parameters of one program run."""

    role: str
    """Either "publish" or "work"."""
    url: str
    payload: str
    """Either "flights" for rows of the demo data, or "small" for a 13-byte string."""
    count: int
    """Maximum number of messages to publish or handle."""
    seconds: float
    """Maximum duration of the measurement, excluding the warm-up."""
    warm_up_count: int
    warm_up_seconds: float
    """The warm-up ends after this time or `warm_up_count` messages, whichever comes first."""
    batch_size: int = 1
    """Number of messages per publish call."""
    concurrency: int = 1
    options: tuple[tuple[str, int], ...] = ()
    """Options specific to this peer variant, such as `batch`."""

    def messages(self) -> Iterator[tuple[str, Any]]:
        """Yield `(group, payload)` pairs, assigning groups in round-robin order."""
        payloads = rows() if self.payload == "flights" else itertools.repeat(SMALL)
        for number, payload in zip(range(self.count), payloads, strict=False):
            yield f"group-{number % GROUPS:04d}", payload


class Checkpoint(NamedTuple):
    """The message count and clock readings at one point in time."""

    messages: int
    clock_ns: int
    cpu_ns: int

    @classmethod
    def now(cls, messages: int) -> Checkpoint:
        """Take a checkpoint. The CPU time covers all threads of the process."""
        return cls(messages, time.monotonic_ns(), time.process_time_ns())


class Window:
    """Counts messages and measures the elapsed time, excluding the warm-up."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._lock = threading.Lock()
        self._count = 0
        self._first_ns = 0
        self._start: Checkpoint | None = None
        self.is_finished = False

    def add(self, messages: int = 1) -> dict[str, Any] | None:
        """Count completed messages. Return the result if this call ends the measurement."""
        with self._lock:
            self._count += messages
            if self.is_finished:
                return None
            now_ns = time.monotonic_ns()
            if self._start is None:
                self._warm_up(now_ns)
            elif self._should_stop(now_ns, self._start):
                self.is_finished = True
                return measure_interval(self._start, Checkpoint.now(self._count))
            return None

    def _warm_up(self, now_ns: int) -> None:
        self._first_ns = self._first_ns or now_ns
        warm_ns = now_ns - self._first_ns
        if self._count >= self._job.warm_up_count or warm_ns >= self._job.warm_up_seconds * 1e9:
            self._start = Checkpoint.now(self._count)

    def _should_stop(self, now_ns: int, start: Checkpoint) -> bool:
        return self._count >= self._job.count or now_ns - start.clock_ns >= self._job.seconds * 1e9


def measure_interval(start: Checkpoint, end: Checkpoint) -> dict[str, Any]:
    """Return the message count, elapsed time and CPU time between two checkpoints."""
    return {
        "messages": end.messages - start.messages,
        "seconds": (end.clock_ns - start.clock_ns) / 1e9,
        "cpu_seconds": (end.cpu_ns - start.cpu_ns) / 1e9,
        "total": end.messages,
    }


@functools.cache
def job() -> Job:
    """Return the job assigned to this process."""
    return Job(**json.loads(os.environ[JOB_VARIABLE]))


@functools.cache
def _window() -> Window:
    return Window(job())


@functools.cache
def rows() -> list[dict[str, str]]:
    """Return the rows of the flight data, for use as payloads."""
    with gzip.open(FLIGHTS, "rt", encoding="utf-8", newline="") as lines:
        return list(csv.DictReader(lines))


def send_result(**result: Any) -> None:
    """Send a result to the runner in a single write, so that other output cannot interleave."""
    os.write(1, f"{json.dumps(result)}\n".encode())


# Publishing -----------------------------------------------------------------------------


def iter_messages() -> Iterator[tuple[str, Any]]:
    """Yield messages until the measurement ends, then send the result."""
    for chunk in _chunks(1):
        yield chunk[0]


def iter_batches() -> Iterator[list[tuple[str, Any]]]:
    """Yield batches of messages until the measurement ends, then send the result."""
    return _chunks(job().batch_size)


def _chunks(size: int) -> Iterator[list[tuple[str, Any]]]:
    window, messages = Window(job()), job().messages()
    while chunk := list(itertools.islice(messages, size)):
        yield chunk
        # The generator resumes only after the caller has published the chunk.
        if result := window.add(len(chunk)):
            send_result(**result)
            return
    raise RuntimeError("ran out of messages before the measurement ended")


# Handling -------------------------------------------------------------------------------


def handle(payload: Any) -> None:
    """Count a message. Every peer uses this handler."""
    if result := _window().add():
        send_result(**result, payload=payload)


def run(
    *,
    publish: Callable[[], Any],
    work: Callable[[], Any],
    settings: tuple[str, ...],
) -> None:
    """Send the peer's settings to the runner, then run the job."""
    threading.Thread(target=exit_when_stdin_closes, daemon=True).start()
    send_result(settings=settings)
    if job().role == "publish":
        publish()
    else:
        work()


def exit_when_stdin_closes() -> None:
    """Exit the process when the runner closes stdin."""
    # Avoid sys.stdin: this thread would hold its lock, which Python needs at shutdown.
    while os.read(0, 1024):
        pass
    os._exit(1)
