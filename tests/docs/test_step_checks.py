"""Test that a worker shows the system checks about steps, in a project from the manual."""

import pytest

from tests.docs.project import Project
from tests.markdown import Block

TASKS = """# shop/tasks.py
from groupqueue.tasks import task

@task(group="order-{number}", dedup_key="{event_id}", expires_in=15)
def charge(number, event_id): ...

@task(group="order-{order_id}", dedup_key="{event_id}")
def ship(order_id, event_id): ...
"""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_worker_shows_the_checks_and_still_runs(project: Project):
    project.create_from_manual()
    debug = Block("python", "# mysite/settings.py, at the end\nDEBUG = True\n")
    project.write(Block("python", TASKS), debug)
    project.run("django-admin migrate --settings mysite.settings")

    command = "django-admin run_group_workers --burst --settings mysite.settings"
    output = project.run(command, with_stderr=True)

    assert output.count("groupqueue.W022") == output.count("groupqueue.W023") == 1
