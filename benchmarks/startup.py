"""Measure what a queue adds to the start-up of a stock site's processes. Requires Linux."""

from __future__ import annotations

import argparse
import operator
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from importlib import metadata
from pathlib import Path

from benchmarks import report
from benchmarks.peers.catalogue import OURS
from benchmarks.peers.environments import prepare
from benchmarks.server import Server, running_server
from benchmarks.workloads.contenders import CELERY, CONTENDERS, PROCRASTINATE, SHARED
from support import stock_site
from support.stock_site import GROUPQUEUE, NO_QUEUE, Installation, StockSite

ROUNDS = 10
PEERS = {
    CELERY: Installation(
        """
import celery
app = celery.Celery("mysite", broker=os.environ["REDIS_URL"])
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
""",
        "import celery\n@celery.shared_task\ndef work(number): pass\ndef send(): work.delay(1)",
    ),
    PROCRASTINATE.name: Installation(
        'INSTALLED_APPS += ["procrastinate.contrib.django"]',
        "from procrastinate.contrib.django import app\n@app.task\ndef work(number): pass",
    ),
}
# What the README installs. With the tests' packages, redis-py would also import OpenTelemetry.
README_PACKAGES = ("redis", "uuid-utils", "django-tasks", "cronsim")
STAGES = {"check": stock_site.CHECK, "web": stock_site.WEB, "first_task": stock_site.FIRST_TASK}
WORKER_COLUMNS = {
    "seconds": "Until the first claim (s)",
    "cpu_seconds": "Worker process's CPU (s)",
    "megabytes": "Its memory (MB)",
    "supervisor_megabytes": "Supervisor's memory (MB)",
}

Figures = dict[str, list[float]]
"""The value of each figure in each round."""


def main() -> int:
    """Measure each site in several rounds, print the tables and write a report."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.startup", description=__doc__)
    report.add_options(parser, "startup", rounds=False)
    parser.add_argument(
        "--no-peers", action="store_true", help="only measure groupqueue, and install nothing"
    )
    parser.add_argument("--against", type=Path, help="another checkout to measure as well")
    options = parser.parse_args()
    with running_server() as server, tempfile.TemporaryDirectory() as folder:
        sites = dict(_create_sites(Path(folder), server, options))
        results: dict[str, Figures] = {name: defaultdict(list) for name in sites}
        for number in range(1 + max(1, round(ROUNDS * options.scale))):
            for name, (site, plain_site) in sites.items():
                figures = dict(_measure(name, site, plain_site))
                if number > 0:  # The first round compiles the bytecode.
                    for key, value in figures.items():
                        results[name][key].append(value)
        heading = report.heading(server.describe())
    tables = {"startup": format_sites(results), "worker_startup": format_workers(results)}
    report.write(heading | {"rounds": results, "tables": tables}, options.output)
    print(*tables.values(), sep="\n\n")
    return 0


def count_modules(server: Server) -> dict[str, float]:
    """Return how many of groupqueue's modules each kind of process loads."""
    with tempfile.TemporaryDirectory() as folder:
        site = StockSite(Path(folder), GROUPQUEUE, server.url())
        site.migrate()
        reports = {name: site.run(code)[0] for name, code in STAGES.items()}
        reports["worker"], reports["supervisor"] = site.run(stock_site.WORKER)
    return {name: len(found.own_modules) for name, found in reports.items()}


def format_sites(results: Mapping[str, Figures]) -> str:
    """Format what each queue adds to a site. Each round is compared with its own plain site."""
    rows = [["Queue", "Process", "CPU (s)", "Added CPU (s)", "Added memory (MB)", "Added modules"]]
    labels = {"check": "`check`", "web": "Web, started", "first_task": "Web, first task sent"}
    for stage, label in labels.items():
        for name, figures in results.items():
            if seconds := figures.get(f"{stage}_seconds"):
                added_seconds = list(map(operator.sub, seconds, figures[f"{stage}_plain_seconds"]))
                megabytes = report.format_median(figures[f"{stage}_added_megabytes"])
                modules = report.format_median(figures[f"{stage}_added_modules"])
                times = (f"{statistics.median(values):.2f}" for values in (seconds, added_seconds))
                rows.append([name, label, *times, megabytes, modules])
    return report.format_markdown(rows)


def format_workers(results: Mapping[str, Figures]) -> str:
    """Format the start-up of a worker with one process."""
    rows = [["Queue", *WORKER_COLUMNS.values()]]
    for name, figures in results.items():
        if "worker_seconds" in figures:
            cells = (
                f"{statistics.median(figures[f'worker_{key}']):.{2 if 'seconds' in key else 0}f}"
                for key in WORKER_COLUMNS
            )
            rows.append([name, *cells])
    return report.format_markdown(rows)


def _create_sites(
    folder: Path, server: Server, options: argparse.Namespace
) -> Iterator[tuple[str, tuple[StockSite, StockSite]]]:
    """Yield each queue's site, and a site without a queue that uses the same interpreter."""
    peers = {peer.name: peer for peer in CONTENDERS}
    python = sys.executable
    if not options.no_peers:
        packages = (*SHARED, *(f"{name}=={metadata.version(name)}" for name in README_PACKAGES))
        ours = peers[OURS]._replace(program="startup", language="python", requirements=packages)
        python = prepare(ours).command[0]
    queues = [(OURS, GROUPQUEUE, python, stock_site.ROOT)]
    if options.against:
        queues.append((f"{OURS}, other", GROUPQUEUE, python, options.against.resolve()))
    for name, installation in () if options.no_peers else PEERS.items():
        queues.append((name, installation, prepare(peers[name]).command[0], stock_site.ROOT))
    for index, (name, installation, python, checkout) in enumerate(queues):
        url = server.url(database=index)
        site = StockSite(folder / f"{index}", installation, url, python=python, checkout=checkout)
        if installation is GROUPQUEUE:
            site.migrate()
        yield name, (site, StockSite(folder / f"{index}-plain", NO_QUEUE, url, python=python))


def _measure(name: str, site: StockSite, plain_site: StockSite) -> Iterator[tuple[str, float]]:
    for stage, code in STAGES.items():
        if stage == "first_task" and name == PROCRASTINATE.name:
            continue  # It can't enqueue on SQLite.
        [found], [plain] = site.run(code), plain_site.run(code)
        yield f"{stage}_seconds", found.cpu_seconds
        yield f"{stage}_plain_seconds", plain.cpu_seconds
        yield f"{stage}_added_megabytes", found.megabytes - plain.megabytes
        yield f"{stage}_added_modules", len(found.modules) - len(plain.modules)
    if name not in PEERS:
        started_at = time.time()
        worker, supervisor = site.run(stock_site.WORKER)
        yield "worker_seconds", worker.timestamp - started_at
        yield "worker_cpu_seconds", worker.cpu_seconds
        yield "worker_megabytes", worker.megabytes
        yield "worker_supervisor_megabytes", supervisor.megabytes


if __name__ == "__main__":
    sys.exit(main())
