"""Test that a worker shows the checks and warnings about steps, in a project from the manual."""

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
NEXT_STEPS = """# shop/tasks.py
from groupqueue.tasks import task

@task(group="order-{number}", once=True)
def ship(number): ...

@task(group="order-{number}", once=True)
def charge(number, ships):
    if ships:
        ship.enqueue(number)

@task(group="order-{number}", once=True)
def recharge(number, ships):
    if ships:
        ship.enqueue(number)
"""
ENQUEUE = """
from shop.tasks import charge, recharge
for index in range(5):
    charge.enqueue(1, ships=index == 4)
    recharge.enqueue(2, ships=index == 3)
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


@pytest.mark.long
@pytest.mark.timeout(600)
def test_worker_only_warns_about_the_next_step_if_another_waits(project: Project):
    project.create_from_manual()
    debug = Block("python", "# mysite/settings.py, at the end\nDEBUG = True\n")
    project.write(Block("python", NEXT_STEPS), debug)
    project.run("django-admin migrate --settings mysite.settings")
    project.run("django-admin shell --settings mysite.settings -c", ENQUEUE)

    command = "django-admin run_group_workers --burst --batch 50 --settings mysite.settings"
    output = project.run(command, with_stderr=True)

    [warning] = [line for line in output.splitlines() if line.endswith("[task_joins_own_group]")]
    assert "by shop.tasks.recharge" in warning
