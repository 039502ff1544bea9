"""Does what a project's own program does before Django starts hold in worker processes, too?"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import astuple
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from groupqueue.worker.supervisor import entry_point
from groupqueue.worker.supervisor.entry_point import find_entry_point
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

@handler("tell")
def tell(delivery):
    environment = subprocess.run(["env"], capture_output=True, text=True, check=True).stdout
    told = {
        "quiet": sys.flags.quiet,
        "arguments": sys.argv[1:],
        "set_up": getattr(sys, "set_up", ""),
        "input": sys.stdin.read(),
        "leaks": "GROUPQUEUE_WORKER" in environment,
    }
    with open(delivery.payload["to"], "w") as to:
        json.dump(told, to)
"""
# It has words of its own, moves, and needs no settings module.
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
# It cannot run beside itself.
ALONE = """
import os, sys
from django.core.management import execute_from_command_line

os.mkdir("port")
execute_from_command_line(sys.argv)
"""
HASHED = ["--check-hash-based-pycs", "x"]
NAMED = {"DJANGO_SETTINGS_MODULE": "the_settings", "PYTHONPATH": "site"}


class Project:
    """A project in files of its own, whose programs start workers."""

    def __init__(self, harness: WorkerHarness) -> None:
        self._stage = harness
        self.folder = harness.directory / "project"

    def write(self) -> None:
        """Write the project, with the queues that the stage has now."""
        for name, text in {
            "manage.py": MANAGE,
            "alone.py": ALONE,
            "site/the_settings.py": SETTINGS.format(queues=self._stage.config.queues),
            # It moves when the relative paths of the command line have been used.
            "more/moving.py": "import os\nfrom the_settings import *\nos.chdir('/')\n",
            "site/shop/__init__.py": "",
            "site/shop/handlers.py": HANDLERS,
        }.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def start_worker(self, *command: str, **environment: str) -> subprocess.Popen[str]:
        """Start a worker by one of the project's programs."""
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
    """A project of this test alone."""
    return Project(harness)


class Way(NamedTuple):
    """A way to start a worker, and what its handlers tell of their process."""

    queue: str
    command: tuple[str, ...]
    environment: dict[str, str]
    told: dict[str, Any]


ADMIN = str(Path(sys.executable).with_name("django-admin"))
MOVING = ("--settings=moving", "--pythonpath=more")
WAYS = (
    Way("program", (sys.executable, "-uq", "manage.py", "blue"), {}, {"set_up": "blue"}),
    Way("module", (sys.executable, "-q", "-m", "django"), NAMED, {}),
    Way("script", (sys.executable, "-q", ADMIN), {"PYTHONPATH": "site"}, {}),
)


def test_worker_processes_are_set_up_by_the_program_that_was_started(
    harness: WorkerHarness, project: Project
) -> None:
    for way in WAYS:
        harness.add_queue(f"{harness.queue}-{way.queue}")
    project.write()
    workers = []
    for way in WAYS:
        queue, to = f"{harness.queue}-{way.queue}", project.folder / way.queue
        harness.publish("tell", queue=queue, to=str(to))
        options = MOVING if way.queue == "script" else ()
        command = (*way.command, "run_group_workers", queue, *options)
        workers.append(project.start_worker(*command, **way.environment))

    for way, worker in zip(WAYS, workers, strict=True):
        with row(way.queue):
            output, _ = worker.communicate()
            assert worker.returncode == 0, output
            assert "replaced" not in output
            told = json.loads((project.folder / way.queue).read_text())
            assert "run_group_workers" in told.pop("arguments")
            expected = {"quiet": 1, "set_up": "", "input": "", "leaks": False}
            assert told == expected | way.told


def test_a_program_that_cannot_run_twice_is_done_without(
    harness: WorkerHarness, project: Project
) -> None:
    project.write()
    harness.publish("tell", to=str(project.folder / "told"))

    worker = project.start_worker(
        sys.executable, "alone.py", "run_group_workers", harness.queue, **NAMED
    )
    output, _ = worker.communicate()

    assert worker.returncode == 0
    assert "FileExistsError" in output
    assert "a worker process did not start by" in output
    assert (project.folder / "told").exists()


def test_only_a_command_line_that_names_the_command_is_run_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(entry_point, "_starting_directory", lambda _: "/")
    script = __file__
    for words, expected in (
        ((script, "work", "--burst"), ([], "", script, ["work", "--burst"])),
        (
            ("-u", "-Wi", "-X", "dev", script, "work"),
            (["-u", "-Wi", "-Xdev"], "", script, ["work"]),
        ),
        (("-uW", "error", "-m", "a.b", "work"), (["-u", "-Werror"], "m", "a.b", ["work"])),
        (("-iBm", "a", "work"), (["-B"], "m", "a", ["work"])),
        (("-ic1", "work"), None),
        (("--check-hash-based-pycs", "x", "--", script, "work"), (HASHED, "", script, ["work"])),
        ((script, "other"), None),
        (("missing.py", "work"), None),
        (("-", "work"), None),
        ((), None),
    ):
        with row(words):
            monkeypatch.setattr(sys, "orig_argv", ["python", *words])
            found = find_entry_point("work")
            assert (found and astuple(found)[:-1]) == expected
