"""Follow the manual's advice on locks and caught errors in a `once` task, and count the writes."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
import redis

from support.servers import Server
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks
from tests.worker.databases import PostgreSQL, requires_postgresql

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), requires_postgresql]

WORKER = "django-admin run_group_workers --burst --processes 2 --concurrency 4 --conn-max-age 600"
MODELS = """# shop/models.py
from django.db import models

class Account(models.Model):
    balance = models.IntegerField()
"""
TASKS = """# shop/tasks.py, at the end
@task(once=True, concurrency=1)
def add(account_id):
    account = Account.objects.get(pk=account_id)
    account.balance += 1
    account.save()

@task(once=True, max_attempts=1)
def import_without_atomic(rows):
    for row in rows:
        try:
            Account.objects.create(**row)
        except IntegrityError:
            continue
"""
ENQUEUE = """
from groupqueue.tasks import enqueue_many
from shop.tasks import *
Account.objects.bulk_create([Account(1, balance=200), Account(2, balance=0)])
enqueue_many(withdraw, [(1, 1)] * 200)
enqueue_many(add, [(2,)] * 200)
import_accounts.enqueue([{"pk": pk, "balance": 5} for pk in (10, 11, 11, 12, 13, 14)])
import_without_atomic.enqueue([{"pk": pk, "balance": 6} for pk in (20, 21, 21, 22, 23, 24)])
"""
REPORT = "print([account.balance for account in Account.objects.order_by('pk')])"


@pytest.fixture
def database() -> Iterator[PostgreSQL]:
    database = PostgreSQL()
    yield database
    database.drop()


def test_advice_loses_no_update_and_no_valid_row(
    project: Project, database: PostgreSQL, default_server: Server, default_client: redis.Redis
) -> None:
    settings = f'# mysite/settings.py, at the end\nDATABASES["default"] = {database.settings()}\n'
    project.create_from_manual()
    project.write(*blocks((DOCS / "how-to/exactly-once.md").read_text(), "python"))
    project.write(*(Block("python", text) for text in (settings, MODELS, TASKS)))
    project.environment["REDIS_URL"] = default_server.url
    project.run("django-admin migrate --run-syncdb")
    project.shell(ENQUEUE)

    project.run(WORKER)

    with_row_lock, with_concurrency, *imported = json.loads(project.shell(REPORT))
    assert (with_row_lock, with_concurrency) == (0, 200)
    assert imported == [5] * 5
