"""Run the manual's task that starts threads, and count its connections and writes."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
import redis

from support.servers import Server
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks, section
from tests.worker.databases import PostgreSQL, requires_postgresql

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), requires_postgresql]

WORKER = "django-admin run_group_workers --burst --concurrency 4 --conn-max-age 600"
MODELS = """# shop/models.py
from django.db import DEFAULT_DB_ALIAS, connections, models
from groupqueue.tasks import task

used = set()  # These references keep the garbage collector from hiding a leak.

@task
def record(order_id, count):
    Parcel.objects.create(order_id=order_id, open_connections=count)

class RecordingManager(models.Manager):
    def get_or_create(self, order_id):
        "Insert a row for every call, so that a repeat shows."
        used.add(connections[DEFAULT_DB_ALIAS])
        count = sum(other.connection is not None for other in list(used))
        record.{method}(order_id, count)
        if order_id % 8 == 7:  # The last order of every second task
            raise KeyError(order_id)

class Parcel(models.Model):
    order_id = models.IntegerField()
    open_connections = models.IntegerField()
    objects = RecordingManager()
"""
SETTINGS = """# mysite/settings.py, at the end
DATABASES["default"] = {database}
DATABASES["default"]["OPTIONS"] |= {options}
TASKS["default"]["OPTIONS"]["TASK_OPTIONS"] = {{"*": {{"on_error": {{KeyError: "fail"}}}}}}
"""
ENQUEUE = """
from shop.tasks import pack_orders
print([pack_orders.enqueue(list(range(start, start + 4))).id for start in range(0, 160, 4)])
"""
REPORT = """
import json
from shop.tasks import Parcel, pack_orders
statuses = [pack_orders.get_result(result_id).status for result_id in {ids}]
print(json.dumps([statuses, list(Parcel.objects.order_by("order_id").values())]))
"""


@pytest.fixture
def database() -> Iterator[PostgreSQL]:
    database = PostgreSQL()
    yield database
    database.drop()


@pytest.mark.parametrize(
    ("method", "options"),
    [("call", {}), ("call", {"pool": {"max_size": 21}}), ("enqueue", {})],
    ids=["query", "pool", "enqueue"],
)
def test_threads_close_their_connections_and_repeat_no_write(
    project: Project,
    database: PostgreSQL,
    default_server: Server,
    default_client: redis.Redis,
    *,
    method: str,
    options: dict[str, object],
) -> None:
    [example] = blocks(section(DOCS / "operations/databases.md", "Threads that a task starts"))
    settings = SETTINGS.format(database=database.settings(), options=options)
    models = MODELS.format(method=method)
    project.create_from_manual()
    project.write(Block("python", settings), Block("python", models), example)
    project.environment["REDIS_URL"] = default_server.url
    project.run("django-admin migrate --run-syncdb")
    ids = project.shell(ENQUEUE)

    project.run(WORKER)

    statuses, parcels = json.loads(project.shell(REPORT.format(ids=ids)))
    assert [parcel["order_id"] for parcel in parcels] == list(range(160))
    assert max(parcel["open_connections"] for parcel in parcels) <= 16
    assert statuses == ["SUCCESSFUL", "FAILED"] * 20
