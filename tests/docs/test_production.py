"""Follow the manual in one project, from the README to production and tests."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
import redis

from groupqueue.common import key_prefix_for_tests
from support.servers import Server, start_server
from tests.docs.project import SETTINGS_BLOCK, Project
from tests.markdown import DOCS, README, Block, blocks, section

TUTORIAL = DOCS / "tutorial.md"
PRODUCTION = DOCS / "production.md"
TESTING = DOCS / "how-to/testing.md"
EXPORT = DOCS / "recipes/export-page.md"

POST = """
from django.test import Client
client = Client(enforce_csrf_checks=True, SERVER_NAME="127.0.0.1")
for path in {paths}:
    response = client.post(path)
    assert response.status_code == 200, response.content
    assert len(response.json()["task"]) >= 32
"""

OPEN_ADMIN = """
from django.contrib.auth.models import User
from django.test import Client
client = Client(SERVER_NAME="127.0.0.1")
client.force_login(User.objects.create_superuser("admin"))
assert "Group queues" in client.get("/admin/").content.decode()
page = client.get("/admin/groupqueue/groupqueue/")
assert page.status_code == 200
print("<dt>Succeeded</dt>" in page.content.decode())
"""

POLL_OUTBOX = """
import logging, sys
from groupqueue.outbox.relay import TableRelay
logging.basicConfig(stream=sys.stdout)
TableRelay("default", "default", "worker").poll(leader_only=False)
"""

ENQUEUE = """
from shop.tasks import update_order
for status in ("paid", "shipped"):
    update_order.enqueue(17, status)
"""


def test_pages_print_the_same_settings() -> None:
    readme = blocks(section(README, "Getting started"), "python")
    names = SETTINGS_BLOCK.run(INSTALLED_APPS=[], BASE_DIR="", DATABASES={"default": {}})

    assert SETTINGS_BLOCK in readme
    assert blocks(section(TUTORIAL, "Create a project"), "python") == readme
    assert list(names["GROUPQUEUE"]["default"]) == ["CONNECTION", "PRESET", "BACKGROUND_SEND"]


def test_only_commands_that_need_redis_fail_in_production_without_its_url(project: Project) -> None:
    static = (
        'INSTALLED_APPS += ["django.contrib.staticfiles"]\nSTATIC_URL, STATIC_ROOT = "/s/", "s"'
    )
    project.create_from_manual()
    project.write(Block("python", f"# mysite/settings.py, at the end\n{static}\n"))

    project.run("django-admin collectstatic --no-input")
    with pytest.raises(AssertionError, match=r"PRESET.*REDIS_URL"):
        project.run("django-admin run_group_workers --burst")

    assert not (project.directory / ".groupqueue").exists()


@pytest.mark.quick
@pytest.mark.timeout(600)
def test_manual_can_be_followed_in_one_project(
    project: Project, default_server: Server, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    [redis_conf] = blocks(section(PRODUCTION, "Redis"))
    options = [word for line in redis_conf.text.splitlines() for word in f"--{line}".split()]
    server = start_server(default_server.kind, tmp_path / "server", extra_args=options)
    request.addfinalizer(server.stop)
    project.environment.pop(key_prefix_for_tests.VARIABLE, None)
    project.run("django-admin startproject mysite .")

    _follow_readme(project)
    _follow_tutorial(project)
    _follow_production_page(project, server)
    _follow_testing_page_and_export_recipe(project)


def _follow_readme(project: Project) -> None:
    tasks, handlers, calls, *settings = blocks(README.read_text(), "python")
    _install, startapp, migrate, worker = _get_commands(README, "Getting started")
    project.run(startapp)
    project.write(tasks, handlers, *settings)
    project.run("python manage.py check --fail-level WARNING")
    with pytest.raises(AssertionError, match=r"manage\.py migrate"):
        project.shell(calls.text)
    assert "manage.py migrate" in project.shell(POLL_OUTBOX)
    project.run(migrate)
    project.shell(calls.text)

    output = project.run(worker, "--burst")

    printed = re.findall(r"(?m)^(?:charging|order-17) .*", output)
    assert printed == ["charging 250 for order 17", "order-17 shipped by DHL"]


def _follow_tutorial(project: Project) -> None:
    text = TUTORIAL.read_text().partition("## Write a task")[2]  # Where the README's readers join.
    _runserver, worker, *requests = _get_commands(TUTORIAL, "Run a worker")
    project.write(*blocks(text, "python"))
    project.shell(POST.format(paths=[request.partition(":8000")[2] for request in requests]))

    output = project.run(worker, "--burst")

    assert re.findall(r"(?m)^order 17 .*", output) == blocks(text, "text")[0].text.splitlines()
    assert project.shell(OPEN_ADMIN).strip() == "True"
    for command in _get_commands(TUTORIAL, "Inspect the queue"):
        project.run(command)


def _follow_production_page(project: Project, server: Server) -> None:
    migrate, check, worker, _doctor = _get_commands(PRODUCTION, "Start the workers")
    [strict_doctor] = _get_commands(PRODUCTION, "Alerts")
    worker = worker.replace("--http 8080", "--burst")
    project.environment["REDIS_URL"] = server.url
    project.write(Block("python", "# mysite/settings.py, at the end\nDEBUG = False\n"))
    project.run(migrate)
    project.run(check, "--fail-level", "WARNING")
    project.run(worker)
    project.run(strict_doctor)
    project.shell(ENQUEUE)
    with redis.Redis.from_url(server.url) as client:
        client.flushall()

    output = project.run(worker)

    assert re.findall(r"(?m)^order 17 .*", output) == ["order 17 is paid", "order 17 is shipped"]
    listing = json.loads(project.run("python manage.py group_queues schedule --json"))
    assert [schedule["topic"] for schedule in listing["schedules"]] == ["shop.tasks.clean_up"]
    del project.environment["REDIS_URL"]


def _follow_testing_page_and_export_recipe(project: Project) -> None:
    text = TESTING.read_text() + EXPORT.read_text()
    project.write(*blocks(text, "python"))
    [template] = blocks(text, "html+django")
    path = project.directory / template.text.split()[1]  # From the opening comment.
    path.parent.mkdir(parents=True)
    path.write_text(template.text)

    output = project.run("python manage.py test")

    assert f"Found {text.count('    def test_')} test(s)" in output


def _get_commands(page: Path, heading: str) -> list[str]:
    examples = blocks(section(page, heading), "sh")
    return [line for example in examples for line in example.text.splitlines()]
