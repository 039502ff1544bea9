"""Follow the recipe for moving a task, while its calls are waiting."""

from __future__ import annotations

import json

import pytest

from support.servers import Server
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks, section

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("default_client")]

OLD_TASKS = """# store/tasks.py
from groupqueue.tasks import task

@task(concurrency=2)
def print_labels(number): ...
"""
RUN = """
from groupqueue.testing import run_until_empty
result = run_until_empty(raise_errors=False, advance_parked={advance})
print(result.processed, *(failure.error for failure in result.failures))
"""


def test_waiting_calls_run_after_their_app_is_renamed(
    project: Project, default_server: Server
) -> None:
    project.create(CONNECTION=default_server.url)
    (project.directory / "store").mkdir()
    settings = "# mysite/settings.py, at the end\n"
    tasks = 'TASKS = {"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend"}}\n'
    project.write(Block("python", OLD_TASKS))
    project.write(Block("python", f'{settings}{tasks}INSTALLED_APPS.append("store")\n'))
    old_id = project.shell(
        "from store.tasks import print_labels; print(print_labels.enqueue(1).id)"
    ).strip()

    alias, loader, moved = blocks(
        section(DOCS / "how-to" / "deploying-changes.md", "Moving a task"), "python"
    )
    project.write(Block("python", f'{settings}INSTALLED_APPS.remove("store")\n'), alias, moved)
    assert "deploying-changes.md#moving-a-task" in project.shell(RUN.format(advance="False"))
    project.write(loader)
    project.shell("from shop.tasks import print_labels; print_labels.enqueue(2)")

    command = "django-admin group_queues groups --json --settings mysite.settings"
    groups = {row["group"] for row in json.loads(project.run(command))["groups"]}
    assert groups == {"groupqueue:concurrency:store.tasks.print_labels"}
    assert project.shell(RUN.format(advance="True")).split() == ["2"]
    status = (
        f"from shop.tasks import print_labels; print(print_labels.get_result({old_id!r}).status)"
    )
    assert project.shell(status).strip() == "SUCCESSFUL"
