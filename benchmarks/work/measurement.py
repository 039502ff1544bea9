"""How is one contender measured once? With a backlog, from the warm-up's end to a limit."""

from __future__ import annotations

import contextlib
import os
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, NamedTuple

import psycopg
import redis

from benchmarks.peers.catalogue import Peer
from benchmarks.peers.environments import Environment
from benchmarks.peers.processes import Program, ProgramFailed, running
from benchmarks.work import handler_log
from benchmarks.work.workload import PROCESSES, Job

PATIENCE_SECONDS = 120.0
MEASURED_SECONDS = 4.0
# Shares of the backlog. Before the first, workers connect; after the second, some run out of work.
WARM, NEARLY_DRAINED = 0.1, 0.9

Figures = dict[str, float]


def measure(
    contender: Peer, environment: Environment, job: Job, servers: Mapping[str, int]
) -> Figures:
    """Publish, start the workers and watch them; `servers` has pids. Raises ProgramFailed."""
    job = job._replace(program=contender.program, options=contender.options)
    _fill(environment, job)
    backlog = job.accounts * job.depth
    with Path(job.journal).open("w+b", buffering=0) as file, contextlib.ExitStack() as stack:
        workers = [
            stack.enter_context(running(environment, job._replace(role="work", process=number)))
            for number in range(PROCESSES)
        ]
        watch = _Watch(file, workers, servers)
        start = watch.until(backlog * WARM, PATIENCE_SECONDS)
        if start.messages >= backlog * NEARLY_DRAINED:
            raise ProgramFailed("the warm-up used up the backlog; raise --depth or --groups")
        end = watch.until(backlog * NEARLY_DRAINED, MEASURED_SECONDS)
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
        "overlapping": handler_log.overlapping(watch.entries),
        "out_of_order": sum(entry.is_late for entry in watch.entries),
    }


def _fill(environment: Environment, job: Job) -> None:
    """Empty both servers, then have the tables made and the backlog published."""
    address = {name.lower(): job.database[name] for name in ("HOST", "PORT", "USER")}
    with psycopg.connect(**address, autocommit=True) as database, redis.from_url(job.url) as client:
        database.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        client.flushall()
        with running(environment, job) as publisher:
            publisher.hear(PATIENCE_SECONDS)
        database.execute("ANALYZE")  # queues in the database need statistics for good plans


class _Mark(NamedTuple):
    """What was handled and spent up to a moment."""

    at: float
    messages: int
    cpu_seconds: dict[str, float]


class _Watch:
    """Follows the journal of running workers."""

    def __init__(
        self, file: IO[bytes], workers: Sequence[Program], servers: Mapping[str, int]
    ) -> None:
        self.entries: list[handler_log.Entry] = []
        self._file = file
        self._workers = workers
        self._servers = servers
        self._messages = 0

    def until(self, messages: float, seconds: float) -> _Mark:
        """Wait until so many messages are handled in all, or so long; return that moment."""
        before, deadline = self._messages, time.monotonic() + seconds
        while self._messages < messages and time.monotonic() < deadline:
            time.sleep(0.02)
            entries = handler_log.read(self._file)
            self.entries += entries
            self._messages += sum(entry.messages for entry in entries)
        if self._messages == before:
            raise ProgramFailed(f"nothing was handled. {self._workers[0].end_of_log()}")
        now, by_pid = time.monotonic(), _cpu_seconds()
        handler = sum(entry.cpu_seconds for entry in self.entries)
        worker = sum(by_pid[each.pid] for each in self._workers) - handler
        servers = {name: by_pid[pid] for name, pid in self._servers.items()}
        return _Mark(now, self._messages, {"handler": handler, "worker": worker, **servers})


def _cpu_seconds() -> Mapping[int, float]:
    """Return by pid the processor time of a process and its children, living or ended."""
    spent: defaultdict[int, float] = defaultdict(float)
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has just ended
            fields = (path / "stat").read_text().rpartition(")")[2].split()
            parent, ticks = int(fields[1]), sum(map(int, fields[11:15]))
            for pid in (int(path.name), parent):
                spent[pid] += ticks / os.sysconf("SC_CLK_TCK")
    return spent
