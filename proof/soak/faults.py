"""Schedule and inject process, network and server faults, using a random seed.

Every fault occurs once before any is repeated, so a one-minute run covers all of them.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any, NamedTuple

import redis

from proof.event_log import Recorder
from proof.soak.system import System
from support.proxy import Direction
from support.servers import guardian

# Time between faults. It is reduced for short runs.
INTERVAL_SECONDS = 2.0
MIN_INTERVAL_SECONDS = 1.0
WARMUP_SECONDS = 2.0
# Long enough for a server to load the data of a one-hour run.
STARTUP_TIMEOUT_SECONDS = 120.0
RETRY_SECONDS = 0.5
MAX_OVERTIME_SECONDS = 120.0


class NoTarget(Exception):
    """There is currently nothing to inject this fault into. Try again later."""


FaultContext = Callable[[System, random.Random, float], AbstractContextManager[dict[str, Any]]]
"""A context manager factory that injects a fault for a given duration and yields log fields."""


class FaultSpec(NamedTuple):
    """A fault with its minimum and maximum duration."""

    inject: FaultContext
    seconds: tuple[float, float] = (0, 0)


class ScheduledFault(NamedTuple):
    """A fault with its start time and duration."""

    at_seconds: float
    fault: str
    duration_seconds: float


def schedule_faults(seed: int, seconds: float, faults: Sequence[str]) -> list[ScheduledFault]:
    """Return the fault schedule for a run. Raise ValueError if the run is too short."""
    rng = random.Random(f"{seed}/faults")  # noqa: S311 - must be reproducible
    interval = min(INTERVAL_SECONDS, (seconds - WARMUP_SECONDS) / max(len(faults), 1))
    if interval < MIN_INTERVAL_SECONDS:
        needed = WARMUP_SECONDS + len(faults) * MIN_INTERVAL_SECONDS
        raise ValueError(
            f"{len(faults)} faults need at least {needed:.0f} seconds, got {seconds:.0f}"
        )
    steps, count = [], int((seconds - WARMUP_SECONDS) / interval + 1e-9)
    order: list[str] = []
    for number in range(count):
        if not order:
            order = rng.sample(faults, len(faults))
        fault = order.pop()
        at = WARMUP_SECONDS + (number + rng.uniform(0, 0.5)) * interval
        steps.append(ScheduledFault(at, fault, rng.uniform(*FAULTS[fault].seconds)))
    return steps


class FaultInjector:
    """Injects scheduled faults and logs them."""

    def __init__(
        self, system: System, steps: Sequence[ScheduledFault], seed: int, recorder: Recorder
    ) -> None:
        self.injected: Counter[str] = Counter()
        """Number of times that each fault was injected."""
        self._system, self._steps, self._recorder = system, steps, recorder
        self._rng = random.Random(f"{seed}/targets")  # noqa: S311 - must be reproducible

    def run(self, seconds: float) -> None:
        """Inject faults for `seconds`, then revert those that are still active.

        The run is extended until every kind of fault has been injected.
        """
        started, number = time.monotonic(), itertools.count()
        # Start and end times of faults. The sequence number breaks ties.
        due: list[tuple[float, int, ScheduledFault | ExitStack]] = [
            (step.at_seconds, next(number), step) for step in self._steps
        ]
        heapq.heapify(due)
        try:
            while due and due[0][0] < seconds + (
                MAX_OVERTIME_SECONDS if self._has_missing_faults() else 0
            ):
                time.sleep(max(0.0, started + due[0][0] - time.monotonic()))
                _, _, event = heapq.heappop(due)
                if isinstance(event, ExitStack):
                    event.close()
                    continue
                now = time.monotonic() - started
                if stack := self._inject(event):
                    heapq.heappush(due, (now + event.duration_seconds, next(number), stack))
                else:
                    heapq.heappush(due, (now + RETRY_SECONDS, next(number), event))
            time.sleep(max(0.0, started + seconds - time.monotonic()))
        finally:
            with ExitStack() as cleanup:
                for _, _, event in due:
                    if isinstance(event, ExitStack):
                        cleanup.push(event)

    def _has_missing_faults(self) -> bool:
        return any(not self.injected[step.fault] for step in self._steps)

    def _inject(self, step: ScheduledFault) -> ExitStack | None:
        """Inject a fault. Return an ExitStack that reverts it, or None if it has no target."""
        with ExitStack() as undo:
            self._record("invoke", step)
            inject = FAULTS[step.fault].inject
            try:
                details = undo.enter_context(inject(self._system, self._rng, step.duration_seconds))
            except NoTarget as error:
                self._record("fail", step, why=str(error))
                return None
            self.injected[step.fault] += 1
            self._record("ok", step, **details)
            return undo.pop_all()
        return None

    def _record(self, phase: Any, step: ScheduledFault, **fields: Any) -> None:
        self._recorder.write(
            "fault",
            phase=phase,
            fault=step.fault,
            seconds=round(step.duration_seconds, 2),
            **fields,
        )
        if phase == "ok" and "killed" in fields:
            self._recorder.write("kill", phase="ok", killed=fields["killed"])


# The faults ---------------------------------------------------------------------------------


@contextlib.contextmanager
def _signalled_worker(
    system: System, rng: random.Random, signal_number: signal.Signals
) -> Iterator[Any]:
    """Signal a random worker process and yield a handle that is safe against pid reuse."""
    with system.processes.workers() as workers:
        if not workers:
            raise NoTarget("no worker process is running")
        target = rng.choice(workers)
        if not target.signal(signal_number):
            raise NoTarget("the worker process has just exited")
        yield target


@contextlib.contextmanager
def _kill_worker(system: System, rng: random.Random, _: float) -> Iterator[dict[str, Any]]:
    with _signalled_worker(system, rng, signal.SIGKILL) as target:
        yield {"killed": target.pid}


@contextlib.contextmanager
def _kill_supervisor(system: System, rng: random.Random, _: float) -> Iterator[dict[str, Any]]:
    target = rng.choice(system.processes.with_role("worker"))
    pid = target.pid
    if pid is None or not system.processes.kill_supervisor(target):
        raise NoTarget("the process is not running")
    yield {"killed": pid, "target": target.name}


@contextlib.contextmanager
def _kill_publisher(system: System, rng: random.Random, _: float) -> Iterator[dict[str, Any]]:
    target = rng.choice(system.processes.with_role("publisher"))
    pid = target.pid
    if pid is None or not target.signal(signal.SIGKILL):
        raise NoTarget("the process is not running")
    yield {"killed": pid, "target": target.name}


@contextlib.contextmanager
def _stop_worker(system: System, rng: random.Random, _: float) -> Iterator[dict[str, Any]]:
    """Suspend a worker process until its leases have expired."""
    with _signalled_worker(system, rng, signal.SIGSTOP) as target:
        # A suspended process cannot detect that its parent has exited.
        guardian.watch(target.pid)
        try:
            yield {"target": target.pid}
        finally:
            target.signal(signal.SIGCONT)
            guardian.unwatch(target.pid)


@contextlib.contextmanager
def _cut_connections(system: System, *_: Any) -> Iterator[dict[str, Any]]:
    count = system.proxy.disconnect(reset=True)
    if not count:
        raise NoTarget("no client is connected")
    yield {"connections": count}


@contextlib.contextmanager
def _delay_connections(system: System, rng: random.Random, _: float) -> Iterator[dict[str, Any]]:
    seconds = round(rng.uniform(0.02, 0.25), 3)
    system.proxy.delay(seconds)
    try:
        yield {"delay_seconds": seconds, "connections": system.proxy.connections}
    finally:
        system.proxy.delay(0)


def _block_traffic(direction: Direction) -> FaultContext:
    @contextlib.contextmanager
    def block(system: System, rng: random.Random, _: float) -> Iterator[dict[str, Any]]:
        late = rng.random() < 0.5
        if not system.proxy.connections:
            raise NoTarget("no client is connected")
        system.proxy.block(direction)
        try:
            yield {"late": late}
        finally:
            system.proxy.release(direction, late=late)

    return block


@contextlib.contextmanager
def _flush_scripts(system: System, *_: Any) -> Iterator[dict[str, Any]]:
    system.send_command("SCRIPT", "FLUSH")
    yield {}


@contextlib.contextmanager
def _pause_clients(system: System, rng: random.Random, seconds: float) -> Iterator[dict[str, Any]]:
    mode = rng.choice(("ALL", "WRITE"))
    system.send_command("CLIENT", "PAUSE", str(int(seconds * 1000)), mode)
    yield {"mode": mode}


@contextlib.contextmanager
def _kill_server(system: System, rng: random.Random, _: float) -> Iterator[dict[str, Any]]:
    """Kill the server and restart it from its append-only file."""
    seconds = rng.uniform(0.1, 1.5)
    pid = system.server.pid
    system.server.kill()
    time.sleep(seconds)  # Block other faults while the server is down.
    system.server.start(seconds=STARTUP_TIMEOUT_SECONDS)
    yield {"killed": pid, "down_seconds": round(seconds, 2)}


@contextlib.contextmanager
def _fill_memory(system: System, *_: Any) -> Iterator[dict[str, Any]]:
    system.send_command("CONFIG", "SET", "maxmemory", "1mb")
    try:
        yield {}
    finally:
        system.send_command("CONFIG", "SET", "maxmemory", "0")


@contextlib.contextmanager
def _fail_over(system: System, rng: random.Random, _: float) -> Iterator[dict[str, Any]]:
    """Kill the primary while it has unreplicated writes, and promote the replica."""
    if not system.has_confirmed_publishes:
        raise NoTarget("no publish was confirmed since the last failover")
    try:
        yield system.fail_over(unsent_seconds=rng.uniform(0.3, 1.2))
    except redis.RedisError as error:
        raise NoTarget(f"the replica is not ready: {error}") from error


FAULTS = {
    "kill_worker": FaultSpec(_kill_worker),
    "kill_supervisor": FaultSpec(_kill_supervisor),
    "kill_publisher": FaultSpec(_kill_publisher),
    "stop_worker": FaultSpec(_stop_worker, (3.5, 6)),
    "cut_connections": FaultSpec(_cut_connections),
    "delay_connections": FaultSpec(_delay_connections, (2, 4)),
    "black_hole_requests": FaultSpec(_block_traffic("requests"), (1.5, 7)),
    "black_hole_replies": FaultSpec(_block_traffic("replies"), (1.5, 7)),
    "flush_scripts": FaultSpec(_flush_scripts),
    "pause_clients": FaultSpec(_pause_clients, (0.5, 3)),
    "kill_server": FaultSpec(_kill_server),
    "fill_memory": FaultSpec(_fill_memory, (1.5, 4)),
    "failover": FaultSpec(_fail_over),
}
LOSSLESS_FAULTS = tuple(name for name in FAULTS if name != "failover")
"""The faults that cannot lose acknowledged writes."""
