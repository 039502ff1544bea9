"""Measure what the worker of docs/production.md costs while it has nothing to do."""

from __future__ import annotations

import argparse
import contextlib
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from benchmarks import report
from benchmarks.peers.environments import ROOT
from benchmarks.workloads.deposit_measurement import read_cpu_seconds
from benchmarks.workloads.measurement import PROGRAM
from benchmarks.workloads.project import Project
from benchmarks.workloads.servers import add_latency, connect, running_servers
from support.servers import free_port, wait_until

ROUND_SECONDS = 30.0
"""A multiple of the intervals of the worker's frequent polls."""
WARM_UP_SECONDS = 15.0
START_TIMEOUT_SECONDS = 120.0
DAY_SECONDS = 86_400
OPTIONS = ("--processes=2", "--concurrency=4", "--conn-max-age=600")
COLUMNS = {
    "queries": "Queries per day",
    "redis_calls": "Redis calls per day",
    "wakeups": "Thread wake-ups per day",
    "cpu_seconds": "Worker CPU seconds per day",
}


def main() -> int:
    """Measure an idle worker and print a table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.idle", description=__doc__
    )
    report.add_options(parser, "idle")
    options = parser.parse_args()
    with running_servers() as (base, _):
        project = base._replace(handlers="notes", queues=(("default", "production"),))
        with add_latency(project, 0) as (proxied, round_trips), _running_worker(proxied) as pid:
            _wait_for_relay(project)
            time.sleep(WARM_UP_SECONDS * options.scale)
            seconds = ROUND_SECONDS * options.scale
            rounds = [_measure(pid, round_trips, seconds) for _ in range(options.rounds)]
    row = [report.format_spread([figures[name] for figures in rounds]) for name in COLUMNS]
    table = report.format_markdown([list(COLUMNS.values()), row])
    report.write({"rounds": rounds, "tables": {"idle": table}}, options.output)
    print(table)
    return 0


@contextlib.contextmanager
def _running_worker(project: Project) -> Iterator[int]:
    """Migrate the database, start a worker and yield its supervisor's pid."""
    django = (sys.executable, "-m", "django")
    variables = project.apply_to(PROGRAM).variables
    subprocess.run([*django, "migrate", "--verbosity=0"], env=variables, cwd=ROOT, check=True)
    command = [*django, "run_group_workers", *OPTIONS, f"--http=127.0.0.1:{free_port()}"]
    with subprocess.Popen([*command, "--verbosity=0"], env=variables, cwd=ROOT) as process:
        try:
            yield process.pid
            if process.poll() is not None:
                raise RuntimeError(f"the worker exited with code {process.returncode}")
        finally:
            process.terminate()


def _wait_for_relay(project: Project) -> None:
    assert project.database is not None
    with connect(project.database) as connection:
        wait_until(
            lambda: connection.execute("SELECT 1 FROM groupqueue_outbox_keptcheckpoint").fetchone(),
            "the relay's first poll",
            seconds=START_TIMEOUT_SECONDS,
        )


def _measure(
    pid: int, round_trips: Mapping[str, Sequence[float]], seconds: float
) -> dict[str, float]:
    """Wait, and return how much each total would grow in a day."""

    def read_totals() -> dict[str, float]:
        return {
            "seconds": time.monotonic(),
            "queries": len(round_trips["database"]),
            "redis_calls": len(round_trips["redis"]),
            "cpu_seconds": read_cpu_seconds()[pid],
        }

    before = read_totals()
    earlier_wakeups = _count_wakeups(pid)
    time.sleep(seconds)
    growth = {name: total - before[name] for name, total in read_totals().items()}
    growth["wakeups"] = (_count_wakeups(pid) - earlier_wakeups).total()
    return {name: growth[name] * DAY_SECONDS / growth["seconds"] for name in COLUMNS}


def _count_wakeups(pid: int) -> Counter[Path]:
    """Return how often each thread of a process and of its children has waited."""
    counts = Counter[Path]()
    for path in Path("/proc").glob("[0-9]*/task/*/status"):
        with contextlib.suppress(OSError):  # The thread may have just ended.
            fields = dict(line.split(":", 1) for line in path.read_text().splitlines())
            if pid in (int(fields["Tgid"]), int(fields["PPid"])):
                counts[path] = int(fields["voluntary_ctxt_switches"])
    return counts


if __name__ == "__main__":
    sys.exit(main())
