"""Tests that every process finds the same handlers."""

from __future__ import annotations

import json
import logging
import re
import signal
import subprocess
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from groupqueue import handlers, registry
from groupqueue.exceptions import UnknownTask
from groupqueue.registry import discovery
from groupqueue.tasks.loading import load_task
from support.servers import Server
from tests.docs.project import Project
from tests.worker.fork_server import run_python
from tests.worker.harness import Worker
from tests.worker.traces import wait_until

if TYPE_CHECKING:
    from pytest_django import Settings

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
    listed = re.findall(r"handler  (\S+)", result.stdout)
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


@pytest.fixture
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: Settings) -> Path:
    """The directory of an empty app that is installed in this process."""
    directory = tmp_path / f"app_{uuid.uuid4().hex}"
    directory.mkdir()
    (directory / "__init__.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, directory.name]
    settings.TASKS = {"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend"}}
    return directory


MISSING = "import missing_package\n"
USES = "from groupqueue import publish\n"
SIBLING = "from . import jobs\n"
WRAPPED = f"try:\n    {SIBLING}except ImportError:\n    raise RuntimeError\n"


@pytest.mark.parametrize(
    ("tasks", "jobs", "level"),
    [
        (MISSING + USES, "", logging.ERROR),
        (MISSING + "@handler('topic')\ndef handle(delivery): ...", "", logging.ERROR),
        (MISSING + "from django.tasks import task", "", logging.ERROR),
        (MISSING + "from django_tasks import task", "", logging.ERROR),
        (SIBLING, MISSING + USES, logging.ERROR),
        (SIBLING, USES + "syntax error", logging.ERROR),
        (WRAPPED, MISSING + USES, logging.ERROR),
        ("raise OSError('the database is starting')", "", logging.WARNING),
        (MISSING + "# TODO: import groupqueue", USES, logging.DEBUG),
        (SIBLING, MISSING, logging.DEBUG),
    ],
)
def test_failed_import_is_an_error_only_if_groupqueue_is_involved(
    app: Path,
    caplog: pytest.LogCaptureFixture,
    tasks: str,
    jobs: str,
    level: int,
) -> None:
    (app / "tasks.py").write_text(tasks)
    (app / "jobs.py").write_text(jobs)

    with caplog.at_level(logging.DEBUG, "groupqueue"):
        unimported = registry.get_unimported_modules()

    assert unimported == ([f"{app.name}.tasks"] if level == logging.ERROR else [])
    assert [record.levelno for record in caplog.records] == [level]


def test_tasks_for_another_backend_do_not_affect_readiness(app: Path, settings: Settings) -> None:
    settings.TASKS = {}
    (app / "tasks.py").write_text(MISSING + "from django.tasks import task")

    assert registry.get_unimported_modules() == []


def test_loading_a_task_leaves_no_handlers_of_a_half_imported_module(app: Path) -> None:
    (app / "jobs.py").write_text(declare(app.name) + MISSING)

    with pytest.raises(UnknownTask, match="missing_package"):
        load_task(f"{app.name}.jobs.export")

    assert handlers.get_handler(app.name) is None


TASK_OPTIONS = """
INSTALLED_APPS += ["groupqueue.outbox"]
OPTIONS = {"max_block": 60, "on_error": {"shop.tasks.Declined": "halt"}}
TASKS = {"default": {
    "BACKEND": "groupqueue.tasks.GroupQueueBackend",
    "OPTIONS": {"TASK_OPTIONS": {"shop.tasks.typo": OPTIONS}},
}}
"""


def test_only_the_check_command_imports_tasks_for_system_checks(project: Project) -> None:
    append(project, "mysite/settings.py", TASK_OPTIONS)
    append(project, "shop/tasks.py", "class Declined(Exception): ...\nprint('tasks imported')\n")

    migrate, check = manage(project, "migrate"), manage(project, "check")

    assert ("tasks imported" in migrate.stdout, migrate.stderr) == (False, "")
    assert "tasks imported" in check.stdout
    assert "W012" in check.stderr


def test_nearest_caller_is_recognized(monkeypatch: pytest.MonkeyPatch, settings: Any) -> None:
    monkeypatch.setattr(discovery, "_failures", {})

    def call_from(module: str, function: Callable[[], bool]) -> bool:
        return eval("function()", {"__name__": module, "function": function})

    assert not call_from("django.core.checks.registry", discovery.may_import)
    assert call_from(settings.ROOT_URLCONF, discovery.is_startup_import)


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
        worker.wait_for_logged("waiting for a code change")
        tasks = project.directory / "shop/tasks.py"
        tasks.with_suffix(".new").write_text(declare("in.tasks"))
        tasks.with_suffix(".new").replace(tasks)
        wait_until(is_listed, "the reload")
    finally:
        worker.request_stop()
        worker.close()


@pytest.mark.long
@pytest.mark.extended
def test_reload_survives_errors_that_prevent_startup(project: Project) -> None:
    environment = {
        "DJANGO_SETTINGS_MODULE": "mysite.settings",
        "PYTHONPATH": str(project.directory),
    }
    worker = Worker(["--reload"], environment)
    waiting = "waiting for a code change"

    def write(path: Path, text: str) -> None:
        path.with_suffix(".new").write_text(text)
        path.with_suffix(".new").replace(path)

    def break_file(path: Path, number: int) -> None:
        write(path, "syntax error")

        def has_stopped() -> bool:
            path.touch()  # The watcher's first scan only records modification times.
            return worker.printed.count("processed") >= number

        wait_until(has_stopped, "the reload")
        worker.wait_for_logged(waiting, times=number)

    def repair_file(path: Path, text: str, number: int) -> None:
        write(path, text)
        wait_until(lambda: worker.printed.count("handler  in.views") > number, "the restart")

    try:
        worker.wait_for_printed("handler  in.views")
        # These fail while loading the settings, and during the system checks.
        for number, name in enumerate(("mysite/settings.py", "shop/views.py"), 1):
            path = project.directory / name
            original = path.read_text()
            break_file(path, number)
            repair_file(path, original, number)
        break_file(project.directory / "shop/handlers.py", 3)
        worker.signal_all(signal.SIGINT)

        assert worker.wait() == 0
        assert worker.log.count("SyntaxError") >= 3
    finally:
        worker.request_stop()
        worker.close()


def test_banner_lists_schedules_and_a_stray_one_is_logged(project: Project) -> None:
    source = "from groupqueue.tasks import task\n@task({})\ndef {}(): ...\n"
    backend = {"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend"}}
    append(project, "mysite/settings.py", f"TASKS = {backend!r}\n")
    append(project, "shop/tasks.py", source.format("", "plain") + "from shop import jobs\n")
    append(project, "shop/jobs.py", source.format("every='1h'", "hourly"))
    append(project, "shop/stray.py", source.format("every='1d'", "daily"))

    worker = manage(project, "run_group_workers", "--burst")
    shell = manage(project, "shell", "-c", "import shop.tasks, shop.stray")

    assert "  task     shop.jobs.hourly  every 1h\n  task     shop.tasks.plain\n" in worker.stdout
    assert "daily" not in worker.stdout
    assert "has a schedule" not in worker.stderr
    assert re.findall(r"Task '(.+)' has a schedule", shell.stderr) == ["shop.stray.daily"]
