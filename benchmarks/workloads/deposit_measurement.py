"""Measure a queue's throughput and CPU use while it drains a backlog."""

from __future__ import annotations

import contextlib
import os
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, NamedTuple

from benchmarks.peers.catalogue import Peer
from benchmarks.peers.environments import Environment
from benchmarks.peers.processes import Program, ProgramFailed, running
from benchmarks.workloads import handler_log
from benchmarks.workloads.contenders import configure
from benchmarks.workloads.deposit_job import PROCESSES, Job
from benchmarks.workloads.project import Project
from benchmarks.workloads.servers import execute, reset

TIMEOUT_SECONDS = 120.0
# The fraction of the backlog that is handled before measuring, to exclude worker startup.
WARM = 0.1

Figures = dict[str, float]


def measure(
    contender: Peer,
    environment: Environment,
    job: Job,
    project: Project,
    servers: Mapping[str, int],
) -> Figures:
    """Publish a backlog and measure the workers. `servers` maps server names to pids."""
    accounts = job.accounts * dict(contender.options).get("backlog_factor", 1)
    job = job._replace(options=contender.options, accounts=accounts)
    environment = configure(project, contender).apply_to(environment)
    reset(project)
    with running(environment, job) as publisher:
        publisher.read_result(TIMEOUT_SECONDS)
    # Database-backed queues need statistics for query planning.
    execute(project.database or {}, "ANALYZE")
    with Path(job.journal).open("w+b", buffering=0) as file, contextlib.ExitStack() as stack:
        workers = [
            stack.enter_context(running(environment, job._replace(role="work", process=number)))
            for number in range(PROCESSES)
        ]
        monitor = _Monitor(file, workers, servers)
        start = monitor.wait_for(job.backlog * WARM)
        if start.messages >= job.backlog:
            raise ProgramFailed("the warm-up used up the backlog; raise --scale")
        # The busy accounts finish last, so any cutoff would omit the slowest part.
        end = monitor.wait_for(job.backlog)
    messages, seconds = end.messages - start.messages, end.at - start.at
    spent = {name: end.cpu_seconds[name] - before for name, before in start.cpu_seconds.items()}
    total = sum(spent.values())
    return {
        "per_second": messages / seconds,
        **{f"{name}_microseconds": part / messages * 1e6 for name, part in spent.items()},
        "total_microseconds": total / messages * 1e6,
        "queue_percent": (spent["worker"] + spent["redis"]) / total * 100,
        "busy_cores": total / seconds,
        "load": os.getloadavg()[0],
        "handled": end.messages,
        "overlapping": handler_log.count_overlaps(monitor.entries),
        "out_of_order": sum(entry.is_late for entry in monitor.entries),
    }


def read_cpu_seconds() -> Mapping[int, float]:
    """Return each pid's CPU time, including that of its running and exited descendants."""
    parents, seconds, ticks_per_second = {}, {}, os.sysconf("SC_CLK_TCK")
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process may have just exited.
            pid, fields = int(path.name), (path / "stat").read_text().rpartition(")")[2].split()
            # The clock that clock_getcpuclockid() returns, which isn't rounded to ticks of 10 ms.
            own_seconds = time.clock_gettime(~pid << 3 | 2)
            seconds[pid] = own_seconds + sum(map(int, fields[13:15])) / ticks_per_second
            parents[pid] = int(fields[1])
    spent: defaultdict[int, float] = defaultdict(float)
    for pid, own_seconds in seconds.items():
        ancestor = pid
        while ancestor in parents:
            spent[ancestor] += own_seconds
            ancestor = parents[ancestor]
    return spent


class _Checkpoint(NamedTuple):
    """The cumulative message count and CPU time at one point in time."""

    at: float
    messages: int
    cpu_seconds: dict[str, float]


class _Monitor:
    """Reads new entries from the handler log while the workers run."""

    def __init__(
        self, file: IO[bytes], workers: Sequence[Program], servers: Mapping[str, int]
    ) -> None:
        self.entries: list[handler_log.Entry] = []
        self._file = file
        self._workers = workers
        self._servers = servers
        self._messages = 0

    def wait_for(self, messages: float) -> _Checkpoint:
        """Return a checkpoint once the message count is reached."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self._messages < messages:
            if time.monotonic() > deadline:
                errors = self._workers[0].stderr_tail()
                raise ProgramFailed(f"only {self._messages} messages were handled. {errors}")
            time.sleep(0.02)
            entries = handler_log.read(self._file)
            self.entries += entries
            self._messages += sum(entry.messages for entry in entries)
        now, by_pid = time.monotonic(), read_cpu_seconds()
        handler = sum(entry.cpu_seconds for entry in self.entries)
        worker = sum(by_pid[program.pid] for program in self._workers) - handler
        servers = {name: by_pid[pid] for name, pid in self._servers.items()}
        return _Checkpoint(now, self._messages, {"handler": handler, "worker": worker, **servers})
