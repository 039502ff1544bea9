"""Repair thousands of orders with the manual's commands, while workers run and some fail again."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import redis

from groupqueue.outbox.models import KeptMessage, OutgoingMessage
from support.servers import Server, guardian, wait_until
from tests.docs.project import Project
from tests.durable.sql_helpers import run
from tests.markdown import DOCS, ROOT, Block, blocks
from tests.worker.databases import PostgreSQL, as_default, requires_postgresql

pytestmark = [pytest.mark.long, pytest.mark.extended, requires_postgresql]

ORDERS = 5000
STEPS = ["charge", "pack", "ship"]
WAIT_SECONDS = 900

MANAGE = """# manage.py
from django.core.management import execute_from_command_line

execute_from_command_line()
"""
# The tasks don't have `once`, which would hide a second delivery.
TASKS = """# shop/tasks.py
from django.db import connection
from groupqueue.tasks import task

step = task(group="order-{number}", max_attempts=1, on_exhausted="dead_letter_group")

def record(number, name):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO effects (number, step) VALUES (%s, %s)", [number, name])

@step
def charge(number):
    with connection.cursor() as cursor:
        cursor.execute("UPDATE declined SET times = times + 1 WHERE number = %s", [number])
        if cursor.rowcount:
            raise ValueError("the card was declined")
    record(number, "charge")

@step
def pack(number):
    record(number, "pack")

@step
def ship(number):
    record(number, "ship")
"""
ENQUEUE = f"""
from groupqueue.tasks import enqueue_many
from shop.tasks import charge, pack, ship

for step in (charge, pack, ship):
    enqueue_many(step, [(number,) for number in range({ORDERS})])
"""


@pytest.fixture
def shop(
    project: Project, default_server: Server, default_client: redis.Redis, django_db_blocker: Any
) -> Iterator[Project]:
    """A project with the README's settings, and waiting orders whose charges will all fail."""
    readme = blocks((ROOT / "README.md").read_text(), "python")
    [settings] = [block for block in readme if "GROUPQUEUE = " in block.text]
    database = PostgreSQL()
    base = (
        '# mysite/settings.py, at the end\nINSTALLED_APPS = ["shop"]\n'
        f"DATABASES['default'] = {database.settings(CONN_MAX_AGE=None)}\n"
    )
    project.create()
    project.write(Block("python", base), settings, Block("python", MANAGE), Block("python", TASKS))
    project.environment["REDIS_URL"] = default_server.url
    project.run("python manage.py migrate")
    with django_db_blocker.unblock(), as_default(database):
        run("CREATE TABLE effects (id serial, number int, step text)")
        run("CREATE TABLE declined (number int PRIMARY KEY, times int DEFAULT 0)")
        run(f"INSERT INTO declined SELECT generate_series(0, {ORDERS - 1})")
        execute(project, f"python manage.py shell -c {shlex.quote(ENQUEUE)}")
        execute(project, "python manage.py group_queues relay")
        yield project
    database.drop()


@pytest.fixture
def workers(shop: Project) -> Iterator[None]:
    command = [sys.executable, "manage.py", "run_group_workers", "--processes=2"]
    with (
        (shop.directory / "workers.log").open("w") as log,
        subprocess.Popen(
            command, cwd=shop.directory, env=shop.environment, stdout=log, stderr=log
        ) as process,
    ):
        guardian.watch(process.pid)
        yield
        process.terminate()
    guardian.unwatch(process.pid)


def execute(project: Project, command: str) -> str:
    """Run a command without a terminal, however long it takes, and return its output."""
    _python, *arguments = shlex.split(command)
    result = subprocess.run(
        [sys.executable, *arguments],
        cwd=project.directory,
        env=project.environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, f"{command}\n{result.stdout}{result.stderr}"
    return result.stdout


def read_recipe(option: str) -> list[str]:
    """Return the commands of the manual's example that redrives with this option."""
    examples = blocks((DOCS / "operations/dead-letters.md").read_text(), "sh")
    [recipe] = [block.text for block in examples if f"redrive {option}" in block.text]
    return recipe.strip().splitlines()


def wait_until_idle(project: Project) -> None:
    def have_jobs_ended() -> bool:
        output = execute(project, "python manage.py group_queues jobs --json")
        return all(job["state"] not in ("waiting", "running") for job in json.loads(output)["jobs"])

    def are_all_rows_dead() -> bool:
        return not (
            OutgoingMessage.objects.exists() or KeptMessage.objects.filter(dead=None).exists()
        )

    # Asking about jobs starts a process, so only do that while no task waits.
    wait_until(lambda: are_all_rows_dead() and have_jobs_ended(), "the jobs", seconds=WAIT_SECONDS)
    wait_until(are_all_rows_dead, "the last tasks", seconds=WAIT_SECONDS)


def read_effects() -> dict[int, list[str]]:
    return dict(run("SELECT number, array_agg(step ORDER BY id) FROM effects GROUP BY number"))


@pytest.mark.timeout(3 * WAIT_SECONDS)
@pytest.mark.usefixtures("workers")
@pytest.mark.parametrize(
    ("option", "suffix"),
    [("--all", ""), ("--topic", ""), ("--topic", " --background")],
    ids=["all", "task_first", "jobs"],
)
def test_no_order_ships_unpaid_or_is_charged_twice(shop: Project, option: str, suffix: str) -> None:
    def repair() -> None:
        for command in read_recipe(option):
            execute(shop, command + suffix)
            # Some charges fail again before the next command starts, and others while it runs.
            wait_until(has_failed_again, "a second failure", seconds=WAIT_SECONDS)
        wait_until_idle(shop)

    def has_failed_again() -> bool:
        [(most_failures,)] = run("SELECT max(times) FROM declined")
        return most_failures != 1  # None once no card is declined.

    wait_until_idle(shop)
    assert (read_effects(), KeptMessage.objects.count()) == ({}, ORDERS * len(STEPS))

    run("DELETE FROM declined WHERE mod(number, 10) > 0")
    repair()

    assert read_effects() == {number: STEPS for number in range(ORDERS) if number % 10}
    assert KeptMessage.objects.count() == ORDERS // 10 * len(STEPS)

    run("DELETE FROM declined")
    repair()

    assert read_effects() == dict.fromkeys(range(ORDERS), STEPS)
    assert KeptMessage.objects.count() == 0
