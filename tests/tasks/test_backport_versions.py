"""django-tasks has `InvalidTaskError` up to 0.12, and only `InvalidTask` afterwards."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.docs.project import Project
from tests.markdown import Block

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("default_client")]

RENAME = """# mysite/settings.py, at the end
import django_tasks.backends.base  # It needs the installed version's name.

names = vars(django_tasks.exceptions)
names[{name!r}] = names.pop("InvalidTask", None) or names.pop("InvalidTaskError")
"""
TASKS = """# shop/tasks.py
from groupqueue.tasks import task

@task(group="order-{number}")
def charge(number):
    with open("charges.txt", "a") as file:
        print(number, file=file)
"""
ENQUEUE = """
import django_tasks.exceptions
from django.core.management import call_command
from shop.tasks import charge

call_command("check")
call_command("migrate")
charge.enqueue(17)
try:
    charge.using(priority=1000)
except django_tasks.exceptions.{name}:
    charge.enqueue(18)
"""


@pytest.mark.parametrize("name", ["InvalidTask", "InvalidTaskError"])
def test_project_works_with_either_name(tmp_path: Path, settings: Any, name: str) -> None:
    project = Project(tmp_path)
    project.create_from_manual()
    project.write(Block("python", RENAME.format(name=name)), Block("python", TASKS))
    project.environment["REDIS_URL"] = settings.GROUPQUEUE["default"]["CONNECTION"]

    project.shell(ENQUEUE.format(name=name))
    project.run("django-admin run_group_workers --burst --processes 1")

    assert sorted((tmp_path / "charges.txt").read_text().split()) == ["17", "18"]
