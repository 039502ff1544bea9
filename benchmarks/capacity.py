"""Measure what publishing, claiming and acknowledging a message costs the server.

The time depends on the machine and its load. The number of instructions doesn't, and is also
counted if Valgrind is installed.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import redis

from benchmarks import report
from benchmarks.metrics import GROUPS, drain, envelopes, fill
from benchmarks.server import Meter, Server, running_server
from groupqueue.transport.redis import RedisTransport
from support.servers import free_port, guardian, server_program, wait_until

SLICES = 60
COUNTED_SLICES = 4


class Case(NamedTuple):
    """The sizes of the calls, and the number of messages in one slice of the measurement."""

    publish_size: int
    leases: int
    messages: int
    batch: int = 1
    groups: int = GROUPS

    @property
    def fetch_size(self) -> str:
        return f"{self.leases} leases of {self.batch}" if self.batch > 1 else str(self.leases)


CASES = (
    Case(1, 1, 100),
    Case(1, 16, 160),
    Case(100, 16, 400),
    Case(100, 16, 2560, batch=32, groups=16),
)


def main() -> None:
    """Measure each case, print a table and write a report."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.capacity", description=__doc__)
    report.add_options(parser, "capacity")
    options = parser.parse_args()
    slices, counted = (max(round(full * options.scale), 1) for full in (SLICES, COUNTED_SLICES))
    instructions = _count_instructions(counted) if shutil.which("valgrind") else {}
    if not instructions:
        print("Skipping the instruction counts: Valgrind is not installed", file=sys.stderr)
    if hasattr(os, "sched_setaffinity"):
        # The server inherits this. Its core then never sleeps while it waits for the client.
        os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    times_us: dict[Case, list[float]] = {case: [] for case in CASES}
    with running_server() as server, server.client() as client:
        for case in CASES * options.rounds:
            times_us[case].append(_time_fastest_slice(client, case, slices))
    rows = [["Publish size", "Fetch size", "Messages per second", "Server µs", "Instructions"]]
    for case, times in times_us.items():
        rates = report.format_spread([1e6 / time_us for time_us in times])
        count = report.format_number(instructions.get(case, 0))
        time_us = report.format_median(times)
        rows.append([str(case.publish_size), case.fetch_size, rates, time_us, count])
    table = report.format_markdown(rows, without=() if instructions else ("Instructions",))
    figures = [
        case._asdict() | {"microseconds": times, "instructions": instructions.get(case)}
        for case, times in times_us.items()
    ]
    report.write({"figures": figures, "tables": {"capacity": table}}, options.output)
    print(table)


def _time_fastest_slice(client: redis.Redis, case: Case, slices: int) -> float:
    """Return the script time per message. It is elapsed time, which any interruption inflates."""
    meter, times_us = Meter(client), []
    with _prepare(client, case) as run_slice:
        for _ in range(slices):
            meter.reset()
            run_slice()
            times_us.append(meter.read().script_microseconds / case.messages)
    return min(times_us)


def _count_instructions(slices: int) -> dict[Case, float]:
    """Return the instructions per message that the server executes outside the kernel."""
    counts = {}
    with (
        tempfile.TemporaryDirectory() as folder,
        profiled_server(Path(folder)) as server,
        redis.Redis.from_url(server.url(), socket_timeout=60) as client,
    ):
        for index, case in enumerate(CASES):
            with _prepare(client, case) as run_slice:
                client.echo("start")
                for _ in range(slices):
                    run_slice()
                client.echo("end")
            counts[case] = read_instructions(Path(folder), index) / slices / case.messages
    return counts


@contextlib.contextmanager
def _prepare(client: redis.Redis, case: Case) -> Iterator[Callable[[], None]]:
    """Fill a shard, and yield a function that publishes and drains one slice of messages."""
    client.flushdb()
    messages = envelopes(sys.maxsize, groups=case.groups)
    with contextlib.closing(RedisTransport(client, "gq:{capacity:0}")) as transport:
        fill(transport, 4 * case.groups * case.batch, groups=case.groups)

        def run_slice() -> None:
            pending = islice(messages, case.messages)
            while bulk := list(islice(pending, case.publish_size)):
                transport.publish_envelopes(bulk)
            drain(transport, case.messages, want=case.leases, batch=case.batch)

        run_slice()  # Load the scripts.
        yield run_slice


def read_instructions(folder: Path, index: int) -> int:
    """Return the count between a pair of ECHO commands of `profiled_server`. The first is 0."""
    [total] = re.findall(r"totals: (\d+)", (folder / f"counts.{2 * index + 2}").read_text())
    return int(total)


@contextlib.contextmanager
def profiled_server(folder: Path) -> Iterator[Server]:
    """Run a server that writes its instruction count to a numbered file at each ECHO."""
    port = free_port()
    command = [
        *("valgrind", "--quiet", "--tool=callgrind", "--dump-before=echoCommand"),
        f"--callgrind-out-file={folder / 'counts'}",
        *(str(server_program("valkey")), "--bind", "127.0.0.1", "--port", str(port)),
        *("--save", "", "--hz", "1"),
    ]
    with (
        subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as process,
        redis.Redis("127.0.0.1", port, socket_timeout=60) as client,
    ):

        def is_up() -> bool:
            with contextlib.suppress(redis.ConnectionError):
                return bool(client.ping())
            return False

        guardian.watch(process.pid)
        try:
            wait_until(is_up, "the server to start under Valgrind")
            yield Server(port, socket=None)
        finally:
            process.kill()
            guardian.unwatch(process.pid)


if __name__ == "__main__":
    main()
