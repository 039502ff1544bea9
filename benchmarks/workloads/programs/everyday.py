"""The site of the everyday workloads, which runs one with a worker and prints its figure."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import django
from django.core.management import call_command

import groupqueue
from benchmarks.workloads.everyday_workloads import WORKLOADS, Site
from benchmarks.workloads.outage import running


def main(workload: str, slots: str, style: str, load: str) -> None:
    assert Path(groupqueue.__file__).parents[1] == Path.cwd(), "another release was imported"
    django.setup()
    from benchmarks.workloads import everyday_tasks  # noqa: PLC0415 - needs the settings

    call_command("migrate", verbosity=0)
    site = Site(everyday_tasks, int(slots), is_async=style == "async")
    options = ("--processes=1", f"--concurrency={slots}", "--conn-max-age=600", "--verbosity=0")
    command = [sys.executable, "-m", "django", "run_group_workers", *options]
    with running(command, dict(os.environ), Path.cwd()):
        site.enqueue("warm-up", 1, 0)
        site.wait_for("warm-up")
        if load == "busy":
            site.start_import()
        print(WORKLOADS[workload](site))


if __name__ == "__main__":
    main(*sys.argv[1:])
