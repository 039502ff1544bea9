"""Check in a real worker that a lock whose release was rejected doesn't reach later calls."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
import redis

from support.servers import Server
from tests.docs.project import Project
from tests.markdown import Block
from tests.worker.databases import (
    DRIVER_SETUP,
    Database,
    MariaDB,
    MySQL,
    PostgreSQL,
    SQLite,
    requires_mariadb,
    requires_mysql,
    requires_postgresql,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

WORKER = "django-admin run_group_workers --burst --conn-max-age 600"
SERVERS = {"mariadb": MariaDB, "mysql": MySQL}
SETUP = {
    "psycopg2": DRIVER_SETUP["psycopg2"],
    "mariadb": DRIVER_SETUP["pymysql"],
    "mysql": DRIVER_SETUP["pymysql"],
    "pool": "DATABASES['default']['OPTIONS']['pool'] = {'min_size': 1, 'max_size': 1}",
    "other pool": "DATABASES['default']['ENGINE'] = 'shop'",
}
SETTINGS = """# mysite/settings.py, at the end
DATABASES["default"] = {database}
GROUPQUEUE["default"] |= {{"MAX_ATTEMPTS": 1, "ON_EXHAUSTED": "dead_letter"}}
{setup}
"""
POOLING_BACKEND = """# shop/base.py
from django.db.backends.postgresql import base

class DatabaseWrapper(base.DatabaseWrapper):
    def get_new_connection(self, params):
        return super().get_new_connection(params)

    def close(self):
        super().close()
"""
MODELS = """# shop/models.py
from django.db import models

class Item(models.Model):
    number = models.IntegerField(unique=True)
"""
TASKS = """# shop/tasks.py
import contextlib, zlib
from asgiref.sync import sync_to_async
from django.db import DatabaseError, close_old_connections, connection, transaction
from groupqueue import Retry
from groupqueue.database.scope import Scope, current_scope
from groupqueue.tasks import task
from shop.models import Item

KEY = zlib.crc32(__file__.encode())  # Other tests may share the server.

def query(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)

@contextlib.contextmanager
def lock():
    acquire, release = {
        "postgresql": (f"pg_advisory_lock({KEY})", f"pg_advisory_unlock({KEY})"),
        "mysql": (f"GET_LOCK('{KEY}', 30)", f"RELEASE_LOCK('{KEY}')"),
        "sqlite": (1, 1),
    }[connection.vendor]
    if connection.vendor == "postgresql":
        query("SET lock_timeout = '30s'")
    query(f"SELECT {acquire}")
    try:
        yield
    finally:
        query(f"SELECT {release}")

def orm():
    with transaction.atomic(savepoint=False), lock():
        Item.objects.create(number=1)
        Item.objects.create(number=1)

def raw():
    with transaction.atomic(), lock():
        query("INSERT INTO shop_item (number) VALUES (1), (1)")

def caught():
    with contextlib.suppress(DatabaseError), transaction.atomic():
        orm()

def closed():
    caught()
    close_old_connections()
    if not connection.settings_dict["OPTIONS"].get("pool"):
        assert connection.connection is sessions[-1], "The session must last until the call ends."

def ended():
    with lock():
        current_scope.set(scope := Scope())
        scope.is_closed = True  # As for a thread whose call has rolled back meanwhile

def ordinary():
    with lock(), transaction.atomic():
        Item.objects.create(number=1)
        Item.objects.create(number=1)

def retry():
    with transaction.atomic(), lock():
        raise Retry

def work():
    with lock():
        query("INSERT INTO notes VALUES (1)")

sessions = []

def run(name):
    query("SELECT 1")
    sessions.append(connection.connection)
    globals()[name]()
    return sessions[-2:] == [connection.connection] * 2

@task(group="all")
def plain(name):
    return run(name)

@task(group="all", once=True)
def once(name):
    return run(name)

@task(group="all")
async def aplain(name):
    return await sync_to_async(run)(name)

@task(group="all", once=True)
async def aonce(name):
    return await sync_to_async(run)(name)
"""
ENQUEUE = """
from shop import tasks
steps = [(getattr(tasks, task), name) for task, name in {cases}]
print([(task.enqueue(name).id, task.enqueue("work").id) for task, name in steps])
"""
REPORT = """
import json
from shop.tasks import plain
get = plain.get_backend().get_result
print(json.dumps([(get(first).status, get(second).return_value) for first, second in {ids}]))
"""
IGNORING_TASKS = """# shop/tasks.py, at the end
@task
def commit_and_ignore():
    transaction.commit()
    Retry()

@task
def ignore():
    Retry()
"""
MANUAL_TRANSACTIONS = """
import logging
from shop.tasks import *

transaction.set_autocommit(False)
commit_and_ignore.apply()
transaction.set_autocommit(True)  # This fails inside a transaction.

handler = logging.Handler()
handler.emit = lambda record: query("SELECT 1 / 0")
logging.getLogger("groupqueue").addHandler(handler)
transaction.set_autocommit(False)
Item.objects.create(number=17)
ignore.apply()
transaction.commit()
print(Item.objects.filter(number=17).count())
"""
IN_PLACE = """
from django.db import close_old_connections
from groupqueue.database.connection_reuse import set_conn_max_age
from groupqueue.testing import run_until_empty
from shop.tasks import plain, run
set_conn_max_age(600)
plain.enqueue("caught")
for call in (run_until_empty, lambda: plain.apply("caught")):
    call()
    close_old_connections()
    print(run("work"))
"""
CASES = [
    (task, name)
    for task in ("plain", "once", "aplain", "aonce")
    for name in ("orm", "raw", "caught", "closed", "ordinary", "retry")
] + [("aplain", "ended")]


def on_postgresql(*kinds: str) -> list[Any]:
    return [pytest.param(kind, marks=requires_postgresql) for kind in kinds]


@pytest.fixture
def database(
    kind: str, project: Project, default_server: Server, default_client: redis.Redis
) -> Iterator[Database]:
    database = SQLite(project.directory) if kind == "sqlite" else SERVERS.get(kind, PostgreSQL)()
    settings = SETTINGS.format(database=database.settings(), setup=SETUP.get(kind, ""))
    project.create_from_manual()
    project.write(*(Block("python", text) for text in (settings, POOLING_BACKEND, MODELS, TASKS)))
    project.environment["REDIS_URL"] = default_server.url
    project.run("django-admin migrate --run-syncdb")
    yield database
    database.drop()


def run_cases(project: Project, cases: list[tuple[str, str]]) -> list[Any]:
    """Return each case's status, and whether the following call got the same session."""
    ids = project.shell(ENQUEUE.format(cases=cases))
    project.run(WORKER)
    return json.loads(project.shell(REPORT.format(ids=ids)))


@pytest.mark.parametrize(
    "kind",
    [
        *on_postgresql("psycopg", "psycopg2", "pool"),
        pytest.param("mariadb", marks=requires_mariadb),
        pytest.param("mysql", marks=requires_mysql),
    ],
)
def test_session_ends_only_after_a_rejected_statement(
    project: Project, database: Database, kind: str
) -> None:
    outcomes = run_cases(project, CASES)

    assert database.count_notes() == len(CASES)
    for (task, name), (status, is_reused) in zip(CASES, outcomes, strict=True):
        # On MySQL, an error in raw SQL doesn't fail the transaction.
        is_released = name in ("ordinary", "retry") or (name == "raw" and kind in SERVERS)
        assert is_reused == is_released, (task, name)
        assert status == ("SUCCESSFUL" if name in ("caught", "closed") else "FAILED"), (task, name)


@pytest.mark.parametrize("kind", ["sqlite", *on_postgresql("other pool")])
def test_other_sessions_are_kept(project: Project, database: Database) -> None:
    assert run_cases(project, [("plain", "orm")]) == [["FAILED", True]]


@pytest.mark.parametrize("kind", on_postgresql("psycopg"))
def test_warning_neither_begins_nor_breaks_a_manual_transaction(
    project: Project, database: Database
) -> None:
    project.write(Block("python", IGNORING_TASKS))

    assert project.shell(MANUAL_TRANSACTIONS).split() == ["1"]


@pytest.mark.parametrize("kind", on_postgresql("psycopg"))
def test_caller_outside_a_worker_keeps_its_session(project: Project, database: Database) -> None:
    assert project.shell(IN_PLACE).split() == ["True", "True"]
