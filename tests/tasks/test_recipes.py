"""Run the task recipes from the documentation."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from django.contrib.auth.models import Group

from groupqueue.tasks import compat
from groupqueue.tasks.checks import check_task_options
from groupqueue.testing import run_until_empty
from tests.markdown import DOCS, blocks
from tests.tasks.conftest import Define

if TYPE_CHECKING:
    from pytest_django import Settings

pytestmark = [pytest.mark.usefixtures("default_client"), pytest.mark.django_db(transaction=True)]


def test_wagtail_tasks_for_a_deleted_object_are_dead_lettered(
    define: Define, settings: Settings
) -> None:
    [block] = blocks((DOCS / "recipes/wagtail.md").read_text(), "python")
    backend = {"BACKEND": "groupqueue.tasks.GroupQueueBackend", "QUEUES": [], "OPTIONS": {}}
    settings.TASKS = define(block.text, TASKS={"default": backend}).TASKS
    # Stub tasks with the same import paths and signatures as Wagtail's tasks.
    for module, name in (
        ("wagtail.tasks", "update_reference_index_task"),
        ("modelsearch.tasks", "insert_or_update_object_task"),
    ):
        source = f"@task()\ndef {name}(app_label, model_name, pk): model.objects.get(pk=pk)"
        tasks = define(source, module, task=compat.task, model=Group)
        getattr(tasks, name).enqueue("home", "page", "3")

    failures = run_until_empty(raise_errors=False).failures

    assert [(item.group, item.outcome) for item in failures] == [("index:home.page:3", "dead")] * 2
    assert check_task_options() == []
