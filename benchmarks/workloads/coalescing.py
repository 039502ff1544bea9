"""Count the runs for equal waiting calls of a task with `coalesce` and the production settings."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import django
from django.core.management import call_command
from django.db import connection, transaction

from benchmarks import report
from benchmarks.goals import Goal
from benchmarks.peers.environments import ROOT
from benchmarks.workloads.servers import reset, running_servers

CALLS = 1000
WEB_THREADS = 4
TIMEOUT_SECONDS = 120
GOAL = Goal("runs", 1)


def main() -> int:
    """Measure several rounds, print a table and write a report. Return 1 if the goal is missed."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.coalescing", description=__doc__
    )
    report.add_options(parser, "coalescing")
    options = parser.parse_args()
    calls_per_thread = max(1, round(CALLS * options.scale / WEB_THREADS))
    with running_servers() as (plain_project, _):
        project = plain_project._replace(handlers="notes", queues=(("default", "production"),))
        os.environ.update(project.variables)
        django.setup()
        reset(project)  # Only once, because this process remembers the database's name.
        call_command("migrate", run_syncdb=True, verbosity=0)
        runs = [_count_runs(calls_per_thread) for _ in range(options.rounds)]
    title = f"Runs for {calls_per_thread * WEB_THREADS:,} equal waiting calls"
    table = report.format_markdown([["Figure", "Result"], [title, report.format_spread(runs, 0)]])
    report.write({"runs": runs, "tables": {"coalescing": table}}, options.output)
    print(table)
    is_met = GOAL.is_met(max(runs))
    print(f"Goal {'met' if is_met else 'missed'}: runs is {max(runs)}; the limit is {GOAL.limit}")
    return 0 if is_met else 1


def _count_runs(calls_per_thread: int) -> int:
    from benchmarks.workloads.coalescing_task import reindex  # noqa: PLC0415 - needs Django
    from benchmarks.workloads.models import Note  # noqa: PLC0415

    def run_requests(count: int) -> list[str]:
        ids = []
        for _ in range(count):
            with transaction.atomic():
                ids.append(reindex.enqueue(17).id)
        connection.close()
        return ids

    Note.objects.all().delete()
    with ThreadPoolExecutor(WEB_THREADS) as pool:
        ids_by_thread = list(pool.map(run_requests, [calls_per_thread] * WEB_THREADS))
    command = [sys.executable, "-m", "django", "run_group_workers", "--burst", "--verbosity=0"]
    subprocess.run(command, cwd=ROOT, check=True, timeout=TIMEOUT_SECONDS)
    statuses = {reindex.get_result(result_id).status for ids in ids_by_thread for result_id in ids}
    if statuses != {"SUCCESSFUL"}:
        raise RuntimeError(f"every call must be reported as successful, got {statuses}")
    return Note.objects.count()


if __name__ == "__main__":
    sys.exit(main())
