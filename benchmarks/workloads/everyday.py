"""Compare the checkout with other git refs on everyday workloads, with the README's settings."""

from __future__ import annotations

import argparse
import fnmatch
import itertools
import math
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from benchmarks import report
from benchmarks.peers.environments import ROOT
from benchmarks.workloads.everyday_workloads import LIMIT_SECONDS, WORKLOADS
from benchmarks.workloads.project import Project
from support.servers import available_kinds, start_server

CHECKOUT = "checkout"
# The checkout may take this much longer than the best of the refs, before its cell is bold.
MAX_RATIO, MAX_EXTRA_SECONDS = 1.5, 1.0


class Worker(NamedTuple):
    """A worker with one process. If it's busy, an import of the lowest priority fills it."""

    slots: int
    style: str
    load: str


WORKERS = {
    f"{name}, {load}": Worker(slots, style, load)
    for name, slots, style in [
        ("1 thread", 1, "sync"),
        ("4 threads", 4, "sync"),
        ("8 async", 8, "async"),
    ]
    for load in ("idle", "busy")
}


def main() -> int:
    """Measure each workload on each worker and release, print a table and write a report."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.everyday", description=__doc__
    )
    parser.add_argument("refs", nargs="*", help="the commits, branches or tags to compare with")
    parser.add_argument("--only", nargs="+", default=["*"], help="patterns of the rows' names")
    parser.add_argument(
        "--workers", nargs="+", default=["*"], help="patterns of the columns' names"
    )
    parser.add_argument(
        "--jobs",
        type=int,
        default=4 * (os.cpu_count() or 1),
        help="number of runs at once, which mostly sleep (default: four per core)",
    )
    parser.add_argument(
        "--output",
        type=Path,
        default=report.FOLDER / "everyday.json",
        help="the JSON file to write",
    )
    options = parser.parse_args()
    workloads, workers = _select(WORKLOADS, options.only), _select(WORKERS, options.workers)
    if not workloads or not workers:
        parser.error(f"choose rows from {list(WORKLOADS)}, and columns from {list(WORKERS)}")

    with tempfile.TemporaryDirectory(prefix="groupqueue-benchmark-") as folder:
        try:
            releases = {ref: _extract(ref, Path(folder)) for ref in options.refs} | {CHECKOUT: ROOT}
        except subprocess.CalledProcessError as error:
            parser.error(error.stderr.strip())
        with ThreadPoolExecutor(options.jobs) as pool:
            runs = {
                (workload, worker): [
                    pool.submit(measure, workload, WORKERS[worker], code)
                    for code in releases.values()
                ]
                for workload, worker in itertools.product(workloads, workers)
            }
            try:
                figures = {cell: [run.result() for run in own] for cell, own in runs.items()}
            finally:
                pool.shutdown(cancel_futures=True)

    rows = [[f"Seconds: {' / '.join(releases)}", *workers]]
    rows += [
        [name, *(format_cell(figures[name, worker]) for worker in workers)] for name in workloads
    ]
    table = report.format_markdown(rows)
    result = {"machine": report.describe_machine(), "tables": {"everyday": table}}
    report.write(result, options.output)
    print(table)
    return 0


def measure(workload: str, worker: Worker, code: Path) -> float:
    """Run a workload on the package in the folder `code`, with servers of its own."""
    with tempfile.TemporaryDirectory(prefix="groupqueue-benchmark-") as folder:
        server = start_server(available_kinds()[0], Path(folder))
        try:
            database = {
                "ENGINE": "django.db.backends.sqlite3",
                "NAME": f"{folder}/db.sqlite3",
                "OPTIONS": {"init_command": "PRAGMA synchronous = OFF"},
            }
            project = Project(server.url, database, "notes", queues=(("default", "production"),))
            variables = project.variables | {"EVERYDAY_FOLDER": folder, "PYTHONPATH": str(ROOT)}
            program = "benchmarks.workloads.programs.everyday"
            output = subprocess.check_output(
                [sys.executable, "-m", program, workload, *map(str, worker)],
                cwd=code,
                env=os.environ | variables,
            )
        finally:
            server.kill()
    print(f"{workload}, {worker}, {code.name}: {float(output):.2f}", file=sys.stderr)
    return float(output)


def format_cell(figures: Sequence[float]) -> str:
    """Format the refs' figures and then the checkout's, in bold if the checkout is much slower."""
    *others, own = figures
    text = " / ".join(f"{n:.1f}" if math.isfinite(n) else f">{LIMIT_SECONDS}" for n in figures)
    is_slower = own > MAX_RATIO * min(others, default=math.inf) + MAX_EXTRA_SECONDS
    return f"**{text}**" if is_slower else text


def _select(names: Iterable[str], patterns: Sequence[str]) -> list[str]:
    return [
        name
        for name in names
        if any(fnmatch.fnmatch(name.lower(), pattern.lower()) for pattern in patterns)
    ]


def _extract(ref: str, folder: Path) -> Path:
    """Return a new folder with the package as it is in a git ref."""
    target = Path(tempfile.mkdtemp(prefix=f"{Path(ref).name}-", dir=folder)).resolve()
    archive = folder / "package.zip"
    command = ["git", "archive", f"--output={archive}", "--end-of-options", ref, "groupqueue"]
    subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True)
    shutil.unpack_archive(archive, target)
    return target


if __name__ == "__main__":
    sys.exit(main())
