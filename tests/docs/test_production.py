"""Follow the manual in one project, from the README to production and tests."""

from __future__ import annotations

import pytest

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
print("acknowledged" in page.content.decode().lower())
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
    assert list(names["GROUPQUEUE"]["default"]) == ["CONNECTION", "PRESET"]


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
