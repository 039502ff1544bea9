"""Take the tutorial's project to production, as the manual describes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import redis

from support.servers import Server, start_server
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks
from tests.worker.databases import PostgreSQL, requires_postgresql

TUTORIAL, GUIDE, PRODUCTION = (
    DOCS / name for name in ("tutorial.md", "how-to/migrate-from-celery.md", "production.md")
)
URL = "redis://redis.invalid:6379/0"

ENQUEUE = """
from shop.tasks import update_order
for status in ("paid", "shipped"):
    update_order.enqueue(17, status)
"""


def get_settings(page: Path) -> Block:
    examples = blocks(page.read_text(), "python")
    return next(block for block in examples if block.path == "mysite/settings.py")


@pytest.mark.parametrize(
    "pages",
    [
        [PRODUCTION],
        [TUTORIAL, PRODUCTION],
        [TUTORIAL, GUIDE, PRODUCTION],
        [TUTORIAL, PRODUCTION, GUIDE],
        [DOCS / "installation.md", GUIDE, PRODUCTION],
    ],
    ids=lambda pages: "+".join(page.stem for page in pages),
)
def test_settings_blocks_can_follow_each_other(
    pages: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REDIS_URL", URL)
    names: dict[str, Any] = {"INSTALLED_APPS": [], "BASE_DIR": "/srv"}

    for page in pages:
        names = get_settings(page).run(**names)

    assert [app for app in names["INSTALLED_APPS"] if app.startswith("groupqueue")] == [
        "groupqueue",
        "groupqueue.outbox",
    ]
    assert names["TASKS"]["default"]["BACKEND"] == "groupqueue.tasks.GroupQueueBackend"
    assert ("OPTIONS" in names["TASKS"]["default"]) == (GUIDE in pages)
    for queue in names["GROUPQUEUE"].values():
        assert (queue["CONNECTION"], queue["OUTBOX"], queue["DURABLE"]) == (URL, True, True)
        assert (queue.get("MAX_ATTEMPTS"), queue["ON_EXHAUSTED"]) == (
            (1, "dead_letter") if GUIDE in pages else (None, "halt")
        )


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
    project.write(*blocks(TUTORIAL.read_text(), "python"), Block("python", databases))
    project.write(get_settings(PRODUCTION))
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
