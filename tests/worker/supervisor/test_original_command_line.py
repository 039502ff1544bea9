"""Tests for rerunning a project's entry point in worker processes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import astuple
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from groupqueue.worker.supervisor import original_command_line
from groupqueue.worker.supervisor.original_command_line import find_entry_point
from tests.table_rows import row
from tests.worker.harness import REPOSITORY, WorkerHarness

SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["groupqueue", "shop"]
GROUPQUEUE = {queues!r}
"""
HANDLERS = """
import json, os, subprocess, sys
from groupqueue import handler

@handler("describe")
def describe(delivery):
    environment = subprocess.run(["env"], capture_output=True, text=True, check=True).stdout
    report = {
        "quiet": sys.flags.quiet,
        "arguments": sys.argv[1:],
        "set_up": getattr(sys, "set_up", ""),
        "input": sys.stdin.read(),
        "leaks": "GROUPQUEUE_WORKER" in environment,
    }
    with open(delivery.payload["to"], "w") as to:
        json.dump(report, to)
"""
# Takes a custom argument, changes directory and has no settings module.
MANAGE = """
import os, sys
from django.conf import settings
from django.core.management import execute_from_command_line

print("welcome to the shop")
sys.set_up = sys.argv.pop(1)
os.chdir("site")
sys.path.insert(0, ".")
import the_settings
settings.configure(**{key: value for key, value in vars(the_settings).items() if key.isupper()})
execute_from_command_line(sys.argv)
"""
# Fails if it is run a second time.
SINGLE_INSTANCE = """
import os, sys
from django.core.management import execute_from_command_line

os.mkdir("port")
execute_from_command_line(sys.argv)
"""
HASH_OPTIONS = ["--check-hash-based-pycs", "x"]
SETTINGS_ENV = {"DJANGO_SETTINGS_MODULE": "the_settings", "PYTHONPATH": "site"}


class Project:
    """A temporary Django project with scripts that start workers."""

    def __init__(self, harness: WorkerHarness) -> None:
        self._harness = harness
        self.folder = harness.directory / "project"

    def write(self) -> None:
        """Write the project files, using the harness's current queues."""
        for name, text in {
            "manage.py": MANAGE,
            "alone.py": SINGLE_INSTANCE,
            "site/the_settings.py": SETTINGS.format(queues=self._harness.config.queues),
            # Changes directory after the relative paths on the command line have been resolved.
            "more/moving.py": "import os\nfrom the_settings import *\nos.chdir('/')\n",
            "site/shop/__init__.py": "",
            "site/shop/handlers.py": HANDLERS,
        }.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def start_worker(self, *command: str, **environment: str) -> subprocess.Popen[str]:
        """Start a burst worker with the given command."""
        paths = [environment.pop("PYTHONPATH", ""), str(REPOSITORY)]
        return subprocess.Popen(
            [*command, "--burst"],
            cwd=self.folder,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths))} | environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )


@pytest.fixture
def project(harness: WorkerHarness) -> Project:
    return Project(harness)


class Case(NamedTuple):
    """A command that starts a worker, and the process state that its handler should report."""

    queue: str
    command: tuple[str, ...]
    environment: dict[str, str]
    expected: dict[str, Any]


ADMIN = str(Path(sys.executable).with_name("django-admin"))
CHDIR_OPTIONS = ("--settings=moving", "--pythonpath=more")
CASES = (
    Case("program", (sys.executable, "-uq", "manage.py", "blue"), {}, {"set_up": "blue"}),
    Case("module", (sys.executable, "-q", "-m", "django"), SETTINGS_ENV, {}),
    Case("script", (sys.executable, "-q", ADMIN), {"PYTHONPATH": "site"}, {}),
)


@pytest.mark.long
def test_worker_processes_rerun_entry_point(harness: WorkerHarness, project: Project) -> None:
    for case in CASES:
        harness.add_queue(f"{harness.queue}-{case.queue}")
    project.write()
    workers = []
    for case in CASES:
        queue, to = f"{harness.queue}-{case.queue}", project.folder / case.queue
        harness.publish("describe", queue=queue, to=str(to))
        options = CHDIR_OPTIONS if case.queue == "script" else ()
        command = (*case.command, "run_group_workers", queue, *options)
        workers.append(project.start_worker(*command, **case.environment))

    for case, worker in zip(CASES, workers, strict=True):
        with row(case.queue):
            output, _ = worker.communicate()
            assert worker.returncode == 0, output
            assert "restarting" not in output
            report = json.loads((project.folder / case.queue).read_text())
            assert "run_group_workers" in report.pop("arguments")
            expected = {"quiet": 1, "set_up": "", "input": "", "leaks": False}
            assert report == expected | case.expected


@pytest.mark.long
@pytest.mark.extended
def test_worker_uses_django_setup_when_entry_script_cannot_be_rerun(
    harness: WorkerHarness, project: Project
) -> None:
    project.write()
    harness.publish("describe", to=str(project.folder / "report"))

    worker = project.start_worker(
        sys.executable, "alone.py", "run_group_workers", harness.queue, **SETTINGS_ENV
    )
    output, _ = worker.communicate()

    assert worker.returncode == 0
    assert "FileExistsError" in output
    assert "failed to start via" in output
    assert (project.folder / "report").exists()


def test_find_entry_point_parses_command_line(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(original_command_line, "_starting_directory", lambda _: "/")
    script = __file__
    for argv, expected in (
        ((script, "work", "--burst"), ([], "", script, ["work", "--burst"])),
        (
            ("-u", "-Wi", "-X", "dev", script, "work"),
            (["-u", "-Wi", "-Xdev"], "", script, ["work"]),
        ),
        (("-uW", "error", "-m", "a.b", "work"), (["-u", "-Werror"], "m", "a.b", ["work"])),
        (("-iBm", "a", "work"), (["-B"], "m", "a", ["work"])),
        (("-ic1", "work"), None),
        (
            ("--check-hash-based-pycs", "x", "--", script, "work"),
            (HASH_OPTIONS, "", script, ["work"]),
        ),
        ((script, "other"), None),
        (("missing.py", "work"), None),
        (("-", "work"), None),
        ((), None),
    ):
        with row(argv):
            monkeypatch.setattr(sys, "orig_argv", ["python", *argv])
            result = find_entry_point("work")
            assert (result and astuple(result)[:-1]) == expected
