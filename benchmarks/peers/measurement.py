"""Run the benchmark cases for each peer.

All peers use one server, which is flushed before each case. Every round measures each peer with
each payload, and starts with a different peer. The cases are:

1. Publish one message at a time.
2. Publish in batches of 100, then handle the backlog with a concurrency of 1.
3. Publish in batches of 100, then handle the backlog with a concurrency of 16.

Peers without bulk publishing fill the backlog one message at a time.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from benchmarks.metrics import Bench, bare_round_trips, smallest_call
from benchmarks.peers import base_program
from benchmarks.peers.base_program import Job
from benchmarks.peers.catalogue import Peer
from benchmarks.peers.environments import Environment
from benchmarks.peers.processes import ProgramFailed, running

PAYLOADS = ("flights", "small")
MESSAGES = 27_000
SECONDS = 1.0
BATCH_SIZE = 100
# The end of a backlog is not measured, because workers start to run out of work.
UNMEASURED_TAIL = 100
START_SECONDS = 30.0
FIGURES = ("handled_1", "handled_16", "published_1", "published_100")


class Reading(NamedTuple):
    """The result of one case in one round."""

    peer: str
    payload: str
    figure: str
    per_second: float
    cpu_microseconds: float
    """CPU time per message in the publisher or worker process."""
    messages: int
    bare: float
    """The baseline rate in round trips per second, measured just before this case."""


class Failure(NamedTuple):
    """A case that could not be measured."""

    peer: str
    payload: str
    figure: str
    reason: str


class Results(NamedTuple):
    """All results of a run."""

    readings: list[Reading]
    failures: list[Failure]
    settings: dict[str, list[str]]
    rounds: int


def measure(
    bench: Bench,
    peers: Sequence[tuple[Peer, Environment]],
    *,
    rounds: int,
    payloads: Sequence[str],
) -> Results:
    """Measure all peers in rounds."""
    results = Results([], [], {}, rounds)
    for number in range(rounds):
        for payload in payloads:
            for peer, environment in rotated(peers, number):
                print(f"round {number + 1} of {rounds}: {peer.name}, {payload}", file=sys.stderr)
                _PeerRun(bench, peer, environment, payload, results).run()
    return results


def rotated(peers: Sequence[Any], by: int) -> list[Any]:
    """Rotate the list of peers by the given number of positions."""
    start = by % max(len(peers), 1)
    return [*peers[start:], *peers[:start]]


class _PeerRun(NamedTuple):
    bench: Bench
    peer: Peer
    environment: Environment
    payload: str
    results: Results

    def run(self) -> None:
        """Run each benchmark case for the given peer and payload on an empty server."""
        peer = self.peer
        if peer.has_bulk:
            if peer.publishes:
                self._publish("published_1", batch_size=1)
            self._handle(1, self._publish("published_100", batch_size=BATCH_SIZE))
            if peer.has_concurrency:
                self._handle(16, self._publish("backlog", batch_size=BATCH_SIZE))
        else:
            self._handle(1, self._publish("published_1", batch_size=1))
            if peer.has_concurrency:
                self._handle(16, self._publish("backlog", batch_size=1))

    def _publish(self, figure: str, *, batch_size: int) -> int:
        """Measure publishing and return the size of the resulting backlog."""
        self.bench.client.flushall()
        bare = self._bare()
        count = max(self.bench.scaled(MESSAGES) // BATCH_SIZE, 5) * BATCH_SIZE
        result = self._try_run(figure, self._job("publish", count, batch_size=batch_size))
        if result and self.peer.publishes and figure in FIGURES:
            self._record(figure, bare, result)
        return result["total"] if result else 0

    def _handle(self, concurrency: int, backlog: int) -> None:
        if not backlog:
            return
        bare, figure = self._bare(), f"handled_{concurrency}"
        count = backlog - min(UNMEASURED_TAIL, backlog // 10)
        result = self._try_run(figure, self._job("work", count, concurrency=concurrency))
        if result:
            self._record(figure, bare, result)

    def _bare(self) -> float:
        return bare_round_trips(self.bench, smallest_call(self.bench))

    def _job(self, role: str, count: int, *, batch_size: int = 1, concurrency: int = 1) -> Job:
        seconds = self.bench.scaled_seconds(SECONDS)
        return Job(
            role,
            self.bench.server.url(),
            self.payload,
            count,
            seconds=seconds,
            # Allow time for worker threads to start and for Node's JIT compiler to warm up.
            warm_up_count=min(4000 if role == "work" else 500, count // 5),
            warm_up_seconds=seconds / 2,
            batch_size=batch_size,
            concurrency=concurrency,
            options=self.peer.options,
        )

    def _try_run(self, figure: str, job: Job) -> Mapping[str, Any] | None:
        """Run a program and return its result. On failure, record the error and return None."""
        try:
            return self._run(job)
        except ProgramFailed as error:
            print(f"  {self.peer.name}, {figure}: {error}", file=sys.stderr)
            failure = Failure(self.peer.name, self.payload, figure, str(error))
            self.results.failures.append(failure)
            return None

    def _run(self, job: Job) -> Mapping[str, Any]:
        with running(self.environment, job) as program:
            self.results.settings[self.peer.name] = program.read_result(START_SECONDS)["settings"]
            result = program.read_result(START_SECONDS + 3 * job.seconds)
        if job.role == "work" and not is_expected_payload(result["payload"], job.payload):
            raise ProgramFailed(f"unexpected payload: {result['payload']!r}")
        return result

    def _record(self, figure: str, bare: float, result: Mapping[str, Any]) -> None:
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
        self.results.readings.append(reading)


def is_expected_payload(handled: Any, payload: str) -> bool:
    """Return whether a handler received one of the published payloads."""
    return bool(
        handled == base_program.SMALL if payload == "small" else handled in base_program.rows()
    )
