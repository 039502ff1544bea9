"""Run tasks with the production settings on each supported database and driver."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import redis

from support.servers import Server
from tests.docs.project import Project
from tests.markdown import Block
from tests.worker.databases import (
    DRIVER_SETUP,
    MySQL,
    PostgreSQL,
    SQLite,
    requires_mysql,
    requires_postgresql,
)

SERVERS = {"psycopg": PostgreSQL, "psycopg2": PostgreSQL, "pymysql": MySQL}
TASKS = """# shop/tasks.py
from django.db import connection
from groupqueue.tasks import task

@task(once=True)
def note(number):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO notes VALUES (%s)", [number])
    print("ran", number, "with", connection.Database.__name__.split(".")[0])
    return number
"""
ENQUEUE = """
import json
from django.core.management import call_command
from django.db import transaction
from groupqueue import get_queue
from groupqueue.tasks import enqueue_many
from shop.tasks import note

call_command("migrate", verbosity=0)
grouped = note.using(group="order")
results = [grouped.enqueue(0), note.enqueue(10)]
with transaction.atomic():
    results += [grouped.enqueue(1), note.enqueue(11)]
    with transaction.atomic():
        grouped.enqueue(-1)
        transaction.set_rollback(True)
    results += enqueue_many(grouped, [(2,), (3,)])
assert get_queue().peek("order").depth == 4
assert get_queue().peek(results[1].id).depth == 1
print(json.dumps([result.id for result in results]))
"""
READ_RESULTS = """
from shop.tasks import note
print([note.get_result(result_id).return_value for result_id in {ids}])
"""


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "driver",
    [
        "sqlite3",
        pytest.param("psycopg", marks=requires_postgresql),
        pytest.param("psycopg2", marks=requires_postgresql),
        pytest.param("pymysql", marks=requires_mysql),
    ],
)
def test_committed_tasks_survive_a_flush_and_run_in_order(
    *,
    driver: str,
    project: Project,
    default_server: Server,
    default_client: redis.Redis,
    tmp_path: Path,
    request: pytest.FixtureRequest,
) -> None:
    database = SERVERS[driver]() if driver in SERVERS else SQLite(tmp_path)
    request.addfinalizer(database.drop)
    settings = (
        f"# mysite/settings.py, at the end\n{DRIVER_SETUP.get(driver, '')}\n"
        f"DATABASES['default'] = {database.settings()}\n"
    )
    project.create_from_manual()
    project.write(Block("python", settings), Block("python", TASKS))
    project.environment["REDIS_URL"] = default_server.url

    ids = json.loads(project.shell(ENQUEUE))
    default_client.flushdb()
    output = project.run("django-admin run_group_workers --burst --processes 1 --concurrency 1")

    expected = [f"ran {number} with {driver}" for number in range(4)]
    assert [line for line in output.splitlines() if line in expected] == expected
    assert json.loads(project.shell(READ_RESULTS.format(ids=ids))) == [0, 10, 1, 11, 2, 3]
    assert database.count_notes() == 6
