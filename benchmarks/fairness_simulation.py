"""Simulate a fixed number of workers and record how long each group waits.

The simulation uses a real server, the real Lua script and the worker's `ClaimShares` class. Only
the workers are simulated. They take turns to fetch: each acknowledges its previous message and
claims the next one. A handler call therefore lasts until every other worker has fetched once. A
wait is measured by counting the claims made during it, so it doesn't depend on the machine's speed.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from groupqueue.conf import get_config
from groupqueue.core.calls import Settlement
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, Lease
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.options import ClaimShares, WorkerOptions

VISIBILITY_SECONDS = 60.0
# Initial depth of a backlogged group. Each claimed message is replaced with a new one.
BACKLOG = 3
SEED = 20

Arrivals = Iterator[Sequence[str]]
"""An iterator that yields the lowest-tier groups to publish to before each fetch."""


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """A pattern of arriving messages, and the options of the workers that claim them.

    A group's name is `<class>-<number>`; waits are reported by class.
    """

    name: str
    backlogged: Mapping[str, int]
    """Groups that always have messages waiting, with their tiers."""
    arrivals: Callable[[random.Random], Arrivals]
    arrival: str = "fair"
    options: WorkerOptions = field(default_factory=lambda: WorkerOptions(queues=("default",)))


class Wait(NamedTuple):
    """The time from when a group becomes due until it is claimed."""

    group: str
    claims: int
    """Number of claims made during the wait, including the claim of this group."""
    seconds: float
    round: int
    """Number of groups waiting when this one became due, including itself."""
    is_finished: bool
    """False when the group was still waiting at the end of the simulation."""

    @property
    def kind(self) -> str:
        """The part of the group's name before the hyphen, used to categorise wait times."""
        return self.group.partition("-")[0]

    @property
    def rounds(self) -> float:
        """The length of the wait in rounds, where a round is one claim for each waiting group.

        The value is at most 1 if all waiting groups are treated equally.
        """
        return self.claims / self.round


def simulate(
    transport: RedisTransport,
    scenario: Scenario,
    *,
    fetches: int,
    workers: int,
    service_seconds: float = 0,
) -> list[Wait]:
    """Run a number of fetches on an empty shard and return how long the groups waited.

    Each handler takes `service_seconds`, or longer if the fetches are slow.
    """
    pool = [_Worker(number, scenario.options) for number in range(workers)]
    arrivals = scenario.arrivals(random.Random(SEED))  # noqa: S311
    tracker = _WaitTracker(transport, scenario)
    tracker.publish([group for group in scenario.backlogged for _ in range(BACKLOG)])
    started = time.monotonic()
    for number in range(fetches):
        time.sleep(max(0, started + number * service_seconds / workers - time.monotonic()))
        tracker.publish(next(arrivals))
        tracker.fetch(pool[number % workers])
    return tracker.waits()


class _Worker:
    def __init__(self, number: int, options: WorkerOptions) -> None:
        self.name = f"worker-{number}"
        self.shares = ClaimShares(options, get_config())
        self.lease: Lease | None = None


class _Waiting(NamedTuple):
    claims_before: int
    since: float
    round: int


class _WaitTracker:
    """Tracks which groups are waiting, based on the server's replies."""

    def __init__(self, transport: RedisTransport, scenario: Scenario) -> None:
        self._transport = transport
        self._scenario = scenario
        self._waiting: dict[str, _Waiting] = {}
        self._leased: set[str] = set()
        self._claims = 0
        self._finished: list[Wait] = []

    def publish(self, groups: Sequence[str]) -> None:
        """Publish a message to each of the groups."""
        tiers = self._scenario.backlogged
        envelopes = [Envelope(new_id(), group, tiers.get(group, 0), b"") for group in groups]
        if envelopes:
            self._transport.publish_envelopes(envelopes)
        for group in groups:
            if group not in self._leased and group not in self._waiting:
                self._start_wait(group)

    def fetch(self, worker: _Worker) -> None:
        """Acknowledge the worker's current message and claim the next one."""
        done = [worker.lease] if worker.lease else []
        preference = worker.shares.preference(1)
        result = self._transport.fetch(
            worker.name,
            [Settlement.ack(lease) for lease in done],
            1,
            visibility=VISIBILITY_SECONDS,
            preference=preference,
        )
        worker.shares.charge(preference, len(result.leases))
        for lease, settled in zip(done, result.settled, strict=True):
            self._leased.remove(lease.group)
            if settled.left:
                self._start_wait(lease.group)
        worker.lease = result.leases[0] if result.leases else None
        if worker.lease:
            self._end_wait(worker.lease.group)

    def waits(self) -> list[Wait]:
        """Return all wait times, including those of groups that are still waiting."""
        return self._finished + [self._wait(group, is_finished=False) for group in self._waiting]

    def _start_wait(self, group: str) -> None:
        self._waiting[group] = _Waiting(self._claims, time.monotonic(), len(self._waiting) + 1)

    def _end_wait(self, group: str) -> None:
        self._claims += 1
        self._finished.append(self._wait(group, is_finished=True))
        del self._waiting[group]
        self._leased.add(group)
        if group in self._scenario.backlogged:
            self.publish([group])

    def _wait(self, group: str, *, is_finished: bool) -> Wait:
        claims_before, since, size = self._waiting[group]
        claims = self._claims - claims_before
        return Wait(group, claims, time.monotonic() - since, size, is_finished)
