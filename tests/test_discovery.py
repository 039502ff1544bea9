"""Tests that every process finds the same handlers."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest

from support.servers import Server
from tests.docs.project import Project
from tests.worker.fork_server import run_python
from tests.worker.harness import Worker
from tests.worker.traces import wait_until

HANDLER = """
from groupqueue import handler

@handler({0!r}, {1})
def handle(delivery):
    print("handled", delivery.topic)
"""
PUBLISH = """
from groupqueue import publish
for topic in ("in.handlers", "in.tasks", "in.views"):
    publish(topic, 1, group=topic)
"""
LIBRARY = "from django.template import Library\nregister = Library()\n"
TEMPLATES = (
    'TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates",'
    ' "OPTIONS": {"libraries": {"tags": "shop.tags"}}}]\n'
)


def declare(topic: str, options: str = "") -> str:
    return HANDLER.format(topic, options)


def append(project: Project, path: str, text: str) -> None:
    with (project.directory / path).open("a") as file:
        file.write(text)


def manage(project: Project, *arguments: str) -> subprocess.CompletedProcess[str]:
    result = run_python("-m", "django", *arguments, cwd=project.directory, env=project.environment)
    assert result.returncode == 0, result.stderr
    return result


def burst(project: Project, *options: str) -> tuple[set[str], set[str], str]:
    """Run a worker, and return the topics that it listed, those that it handled, and its log."""
    result = manage(project, "run_group_workers", "--burst", *options)
    listed = re.findall(r"handler  (\S+):", result.stdout)
    return set(listed), set(re.findall(r"handled (\S+)", result.stdout)), result.stderr


@pytest.fixture
def project(tmp_path: Path, server: Server, redis_client: object) -> Project:
    """A project with handlers in handlers.py, tasks.py and a module that the URLconf imports."""
    project = Project(tmp_path)
    project.create(CONNECTION=server.url)
    append(project, "mysite/settings.py", "ROOT_URLCONF = 'mysite.urls'\n")
    append(project, "mysite/urls.py", "import shop.views\nurlpatterns = []\n")
    for module in ("handlers", "tasks", "views"):
        append(project, f"shop/{module}.py", declare(f"in.{module}"))
    return project


@pytest.mark.parametrize("options", [(), ("--skip-checks",)], ids=["checks", "no checks"])
def test_worker_runs_the_handlers_that_it_lists(project: Project, options: tuple[str]) -> None:
    project.shell(PUBLISH)

    listed, handled, log = burst(project, *options)

    assert listed == handled == {"in.handlers", "in.tasks", "in.views"}
    assert "in." not in log


def test_handlers_that_only_some_processes_import_are_reported(project: Project) -> None:
    append(project, "mysite/settings.py", TEMPLATES)
    append(project, "shop/tags.py", declare("only.checks") + LIBRARY)
    append(project, "shop/extra.py", declare("only.process"))
    condition = "import os\nif 'GROUPQUEUE_WORKER_PROCESS' in os.environ: import shop.extra\n"
    append(project, "shop/handlers.py", condition)

    listed, _, log = burst(project, "--processes", "2")

    assert listed == {"in.handlers", "in.tasks", "in.views"}
    assert log.count("'only.checks'") == log.count("'only.process'") == 1


def test_run_until_empty_finds_handlers(project: Project) -> None:
    run = "from groupqueue.testing import run_until_empty\nprint(run_until_empty().processed)"

    assert project.shell(PUBLISH + run).split()[-1] == "3"


def test_command_lists_schedules_and_keeps_its_output_clean(project: Project) -> None:
    append(project, "shop/tasks.py", declare("nightly", "every=86400") + "print('imported')\n")

    output = manage(project, "group_queues", "schedule", "--json").stdout

    assert "nightly" in json.dumps(json.loads(output))


def test_publishing_neither_imports_tasks_nor_warns_about_their_topics(project: Project) -> None:
    append(project, "shop/tasks.py", "print('imported')\n")
    typo = "publish('in.task', 1, group='g')"

    result = manage(project, "shell", "-c", PUBLISH + typo)

    assert "imported\n" not in result.stdout
    assert "'in.task'" in result.stderr
    assert "'in.tasks'" not in result.stderr


@pytest.mark.parametrize("statement", ["import missing_package", "raise SystemExit('no key')"])
def test_broken_tasks_module_is_reported_and_other_handlers_run(
    project: Project, statement: str
) -> None:
    append(project, "shop/tasks.py", statement)
    project.shell(PUBLISH)

    listed, handled, log = burst(project)

    assert listed == handled == {"in.handlers", "in.views"}
    assert re.search(r"groupqueue\.W014\) shop\.tasks .*(missing_package|no key)", log)


def test_broken_urlconf_does_not_stop_a_worker_that_skips_checks(project: Project) -> None:
    append(project, "shop/views.py", "import missing_package")
    project.shell(PUBLISH)

    listed, handled, log = burst(project, "--skip-checks")

    assert listed == handled == {"in.handlers", "in.tasks"}
    assert "missing_package" in log


def test_tasks_module_of_an_uninstalled_task_queue_is_ignored(project: Project) -> None:
    (project.directory / "shop/tasks.py").write_text("from missing_package import shared_task\n")

    assert manage(project, "check", "--fail-level", "DEBUG").stderr == ""


def test_stop_signal_during_discovery_stops_the_worker(project: Project) -> None:
    append(project, "shop/tasks.py", "import signal\nsignal.raise_signal(signal.SIGTERM)\n")

    assert burst(project) == (set(), set(), "")


@pytest.mark.long
def test_reload_notices_a_repaired_tasks_module(project: Project) -> None:
    append(project, "shop/tasks.py", "syntax error")
    environment = {
        "DJANGO_SETTINGS_MODULE": "mysite.settings",
        "PYTHONPATH": str(project.directory),
    }
    worker = Worker(["--reload"], environment)

    def is_listed() -> bool:
        # The watcher's first scan only records modification times.
        tasks.touch()
        return "handler  in.tasks" in worker.printed

    try:
        worker.wait_for_printed("handler  in.views")
        tasks = project.directory / "shop/tasks.py"
        tasks.with_suffix(".new").write_text(declare("in.tasks"))
        tasks.with_suffix(".new").replace(tasks)
        wait_until(is_listed, "the reload")
    finally:
        worker.request_stop()
        worker.close()
