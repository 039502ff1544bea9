"""Take the tutorial's project to production, as the manual describes."""

from __future__ import annotations

import ast
import json
from pathlib import Path

import pytest
import redis

from support.servers import Server, start_server
from tests.docs.project import SETTINGS_BLOCK, Project
from tests.markdown import DOCS, Block, blocks
from tests.worker.databases import PostgreSQL, requires_postgresql

TUTORIAL, PRODUCTION = DOCS / "tutorial.md", DOCS / "production.md"

ENQUEUE = """
from shop.tasks import update_order
for status in ("paid", "shipped"):
    update_order.enqueue(17, status)
"""


def test_settings_block_is_a_literal() -> None:
    nodes = ast.walk(ast.parse(SETTINGS_BLOCK.text))

    calls = [ast.unparse(node.func) for node in nodes if isinstance(node, ast.Call)]

    assert calls == ["os.environ.get"]


def test_only_commands_that_need_redis_fail_in_production_without_its_url(project: Project) -> None:
    static = (
        'INSTALLED_APPS += ["django.contrib.staticfiles"]\nSTATIC_URL, STATIC_ROOT = "/s/", "s"'
    )
    project.create_from_manual()
    project.write(Block("python", f"# mysite/settings.py, at the end\n{static}\n"))

    project.run("django-admin collectstatic --no-input")
    with pytest.raises(AssertionError, match="REDIS_URL"):
        project.run("django-admin run_group_workers --burst")

    assert not (project.directory / ".groupqueue").exists()


@requires_postgresql
@pytest.mark.long
@pytest.mark.timeout(600)
def test_tutorial_project_passes_the_checks_and_survives_a_flush(
    project: Project, default_server: Server, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    text, database = PRODUCTION.read_text(), PostgreSQL()
    request.addfinalizer(database.drop)
    options = [
        f"--{word}" if number % 2 == 0 else word
        for number, word in enumerate(blocks(text, "text")[0].text.split())
    ]
    server = start_server(default_server.kind, tmp_path / "server", extra_args=options)
    request.addfinalizer(server.stop)
    project.environment["REDIS_URL"] = server.url
    project.run("django-admin startproject mysite .")
    project.run("python manage.py startapp shop")
    databases = f"# mysite/settings.py, at the end\nDATABASES['default'] = {database.settings()}\n"
    project.write(
        SETTINGS_BLOCK, *blocks(TUTORIAL.read_text(), "python"), Block("python", databases)
    )
    migrate, check, worker = blocks(text, "sh")[0].text.splitlines()

    project.run(migrate)
    project.run(check, "--fail-level", "WARNING")
    project.run(worker.replace(" --http 8080", ""), "--burst")
    for command in blocks(text, "sh")[2].text.splitlines():
        project.run(command)
    project.shell(ENQUEUE)
    with redis.Redis.from_url(server.url) as client:
        client.flushall()
    output = project.run(worker.replace(" --http 8080", ""), "--burst")

    printed = [line for line in output.splitlines() if line.startswith("order 17")]
    assert printed == ["order 17 is paid", "order 17 is shipped"]
    [schedule] = json.loads(project.run("python manage.py group_queues schedule --json"))[
        "schedules"
    ]
    assert (schedule["topic"], schedule["became"]) == ("shop.tasks.clean_up", "new")
