"""Measure how a service that hangs delays an unrelated task, and how fast its backlog drains."""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks import report
from benchmarks.peers.catalogue import Peer
from benchmarks.peers.environments import ROOT, Environment
from benchmarks.workloads import contenders
from benchmarks.workloads.project import Project
from benchmarks.workloads.servers import reset, running_servers
from support.servers import wait_until

PROCESSES = 2
ORDERS = 300
# These times count from the first order, so that every queue has the same outage.
FIRST_MAIL_SECONDS = 60
MAILS = 60
OUTAGE_SECONDS = 180
TIMEOUT_SECONDS = 600
NAMES = (contenders.TASK, contenders.CELERY, contenders.PROCRASTINATE.name)


def main() -> int:
    """Measure several rounds, print a table and write a report."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.outage", description=__doc__
    )
    report.add_options(parser, "outage")
    parser.add_argument("--only", nargs="+", default=NAMES, help="patterns of the queues' names")
    options = parser.parse_args()
    with running_servers() as (project, _):
        result = contenders.measure_rounds(
            [peer for peer in contenders.END_TO_END if peer.name in NAMES],
            options.only,
            options.rounds,
            lambda peer, environment: measure(project, peer, environment, options.scale),
        )
    columns = {
        "Mail's wait, median (s)": ("median_seconds", 2),
        "p95 (s)": ("p95_seconds", 2),
        "Most retries started meanwhile": ("retries_meanwhile", 0),
        "Time to recover (s)": ("recovery_seconds", 1),
    }
    rows = [["Queue", *columns]]
    for name, rounds in result["rounds"].items():
        cells = [
            report.format_spread([figures[key] for figures in rounds], digits)
            for key, digits in columns.values()
        ]
        rows.append([name, *cells])
    table = report.format_markdown(rows)
    report.write(result | {"tables": {"outage": table}}, options.output)
    print(table)
    return int(bool(result["failures"]))


def measure(
    project: Project, peer: Peer, environment: Environment, scale: float
) -> dict[str, float]:
    """Run one queue through an outage and the recovery from it."""
    project = contenders.configure(project, peer)._replace(handlers="notes")
    orders, mails = math.ceil(ORDERS * scale), max(2, round(MAILS * scale))
    reset(project)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        # The system accepts the connections, and nothing reads from them.
        service = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=4096))
        variables = project.apply_to(environment).variables | {
            "OUTAGE_FOLDER": str(folder),
            "OUTAGE_PORT": str(service.getsockname()[1]),
        }
        command = [environment.command[0], "-m", "benchmarks.workloads.programs.outage"]

        def run(*arguments: object) -> None:
            subprocess.run([*command, *map(str, arguments)], cwd=ROOT, env=variables, check=True)

        def wait_for(event: str, count: int) -> dict[int, float]:
            wait_until(
                lambda: len(dict(_read(folder, event))) == count, event, seconds=TIMEOUT_SECONDS
            )
            return dict(_read(folder, event))

        run("migrate")
        for _ in range(PROCESSES):
            stack.enter_context(running([*command, "work"], variables, ROOT))
        run("order", orders)
        began_at = wait_until(lambda: [at for _, at in _read(folder, "started")], "an order")[0]
        _sleep_until(began_at + FIRST_MAIL_SECONDS * scale)
        run("mail", mails)
        _sleep_until(began_at + OUTAGE_SECONDS * scale)
        (folder / "answering").touch()
        returned_at = time.monotonic()
        recovery_seconds = max(wait_for("charged", orders).values()) - returned_at
        mailed_at = wait_for("mailed", mails)
        periods = [(at, mailed_at[number]) for number, at in _read(folder, "enqueued")]
        starts = [at for _number, at in _read(folder, "started")]
    waits = [end - start for start, end in periods]
    return {
        "median_seconds": statistics.median(waits),
        "p95_seconds": statistics.quantiles(waits, n=20, method="inclusive")[-1],
        "retries_meanwhile": max(sum(start < at < end for at in starts) for start, end in periods),
        "recovery_seconds": recovery_seconds,
    }


@contextlib.contextmanager
def running(command: list[str], variables: dict[str, str], folder: Path) -> Iterator[None]:
    """Run a worker, and kill it with all of its processes at the end."""
    with subprocess.Popen(
        command, cwd=folder, env=variables, stdout=subprocess.DEVNULL, start_new_session=True
    ) as worker:
        try:
            yield
        finally:
            os.killpg(worker.pid, signal.SIGKILL)


def _sleep_until(monotonic_time: float) -> None:
    time.sleep(max(0.0, monotonic_time - time.monotonic()))


def _read(folder: Path, event: str) -> list[tuple[int, float]]:
    """Return the number of the order or mail, and the time, for each occurrence of an event."""
    path = folder / event
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [(int(number), float(at)) for number, at in map(str.split, lines)]


if __name__ == "__main__":
    sys.exit(main())
