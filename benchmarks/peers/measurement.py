"""What is measured of each peer, and in which order?

All peers use one server, which is emptied before each case. In every round each peer is measured
with each payload, and each round begins with another peer. These are the cases:

1. publish one by one;
2. publish by 100, and handle that backlog one at a time;
3. publish by 100, and handle that backlog 16 at a time.

A peer that cannot publish by 100 publishes its backlog one by one.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from benchmarks import report, workers
from benchmarks.metrics import Bench, bare_round_trips, smallest_call
from benchmarks.peers import base_program
from benchmarks.peers.base_program import Job
from benchmarks.peers.catalogue import Peer
from benchmarks.peers.environments import Environment
from benchmarks.peers.processes import ProgramFailed, running
from benchmarks.run import measure_figure

PAYLOADS = ("flights", "small")
MESSAGES = 27_000
SECONDS = 1.0
BULK = 100
# The last messages of a backlog are not measured: with them the workers run out of work.
LEFT_OVER = 100
START_SECONDS = 30.0
FIGURES = ("handled_1", "handled_16", "published_1", "published_100")


class Reading(NamedTuple):
    """What one case gave in one round."""

    peer: str
    payload: str
    figure: str
    per_second: float
    cpu_microseconds: float
    """Processor time per message, of the process that published or handled."""
    messages: int
    bare: float
    """Bare round trips per second, measured right before."""


class Failure(NamedTuple):
    """A case that could not be measured."""

    peer: str
    payload: str
    figure: str
    reason: str


class Measured(NamedTuple):
    """Everything that a run has found."""

    readings: list[Reading]
    failures: list[Failure]
    settings: dict[str, list[str]]
    ours: list[report.Round]
    """Figures that are measured of groupqueue alone."""
    rounds: int = 0


def measure(
    bench: Bench,
    peers: Sequence[tuple[Peer, Environment]],
    *,
    rounds: int,
    seconds: float,
    ours: bool,
) -> Measured:
    """Measure all peers, round by round; no round begins that would not end in time."""
    found = Measured([], [], {}, [])
    started, number = time.monotonic(), 0
    while number < rounds and is_time_for(number, time.monotonic() - started, seconds):
        name = f"round {number + 1} of {rounds}"
        for payload in PAYLOADS:
            for peer, environment in rotated(peers, number):
                print(f"{name}: {peer.name}, {payload}", file=sys.stderr)
                _Turn(bench, peer, environment, payload, found).take()
        if ours:
            print(f"{name}: groupqueue alone", file=sys.stderr)
            for figure in workers.figures():
                if figure.name != workers.ONE_BY_ONE.name:
                    found.ours.extend(measure_figure(bench, figure))
        number += 1
    if number < rounds:
        print(f"no time for more than {number} of {rounds} rounds", file=sys.stderr)
    return found._replace(rounds=number)


def is_time_for(done: int, elapsed_seconds: float, seconds: float) -> bool:
    """Return whether one more round fits, when it takes as long as those that are done."""
    return not done or elapsed_seconds / done * (done + 1) <= seconds


def rotated(peers: Sequence[Any], by: int) -> list[Any]:
    """Return the peers in the order of a round."""
    start = by % max(len(peers), 1)
    return [*peers[start:], *peers[:start]]


class _Turn(NamedTuple):
    bench: Bench
    peer: Peer
    environment: Environment
    payload: str
    found: Measured

    def take(self) -> None:
        """Measure the peer's cases with the payload, each on an empty server."""
        peer = self.peer
        if peer.has_bulk:
            if peer.publishes:
                self._publish("published_1", by=1)
            self._handle(1, self._publish("published_100", by=BULK))
            if peer.has_concurrency:
                self._handle(16, self._publish("backlog", by=BULK))
        else:
            self._handle(1, self._publish("published_1", by=1))
            if peer.has_concurrency:
                self._handle(16, self._publish("backlog", by=1))

    def _publish(self, figure: str, *, by: int) -> int:
        """Publish, and keep the reading; return the size of the backlog."""
        self.bench.client.flushall()
        bare = self._bare()
        count = max(self.bench.scaled(MESSAGES) // BULK, 5) * BULK
        result = self._try(figure, self._job("publish", count, by=by))
        if result and self.peer.publishes and figure in FIGURES:
            self._keep(figure, bare, result)
        return result["total"] if result else 0

    def _handle(self, concurrency: int, backlog: int) -> None:
        if not backlog:
            return
        bare, figure = self._bare(), f"handled_{concurrency}"
        count = backlog - min(LEFT_OVER, backlog // 10)
        result = self._try(figure, self._job("work", count, concurrency=concurrency))
        if result:
            self._keep(figure, bare, result)

    def _bare(self) -> float:
        return bare_round_trips(self.bench, smallest_call(self.bench))

    def _job(self, role: str, count: int, *, by: int = 1, concurrency: int = 1) -> Job:
        seconds = self.bench.scaled_seconds(SECONDS)
        return Job(
            role,
            self.bench.server.url(),
            self.payload,
            count,
            seconds=seconds,
            # A worker needs time to start its threads, and Node's compiler to optimise the code.
            warm_up_count=min(4000 if role == "work" else 500, count // 5),
            warm_up_seconds=seconds / 2,
            by=by,
            concurrency=concurrency,
            options=self.peer.options if role == "work" else (),
        )

    def _try(self, figure: str, job: Job) -> Mapping[str, Any] | None:
        """Run a program and return its result; on failure note that and return None."""
        try:
            return self._run(job)
        except ProgramFailed as error:
            print(f"  {self.peer.name}, {figure}: {error}", file=sys.stderr)
            failure = Failure(self.peer.name, self.payload, figure, str(error))
            self.found.failures.append(failure)
            return None

    def _run(self, job: Job) -> Mapping[str, Any]:
        with running(self.environment, job) as started:
            self.found.settings[self.peer.name] = started.hear(START_SECONDS)["settings"]
            result = started.hear(START_SECONDS + 3 * job.seconds)
        if job.role == "work" and not is_payload(result["payload"], job.payload):
            raise ProgramFailed(f"it handled something else: {result['payload']!r}")
        return result

    def _keep(self, figure: str, bare: float, result: Mapping[str, Any]) -> None:
        messages = result["messages"]
        reading = Reading(
            self.peer.name,
            self.payload,
            figure,
            messages / result["seconds"],
            result["cpu_seconds"] / messages * 1e6,
            messages,
            bare,
        )
        self.found.readings.append(reading)


def is_payload(handled: Any, payload: str) -> bool:
    """Return whether a handler was given what was published."""
    return bool(
        handled == base_program.SMALL if payload == "small" else handled in base_program.rows()
    )
