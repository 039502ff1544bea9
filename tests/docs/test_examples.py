"""Run the documentation's examples and check their results."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from groupqueue import handlers, registry, signals
from support.servers import Server, start_server
from tests.docs.project import SETTINGS_BLOCK, Project
from tests.markdown import DOCS, ROOT, Block, blocks, run_examples

# The timeout allows for a heavily loaded machine.
pytestmark = pytest.mark.timeout(600)

TRANSPORTS = DOCS / "how-to/without-django.md"

MODELS = """# shop/models.py
from django.db import models

class Account(models.Model):
    balance = models.IntegerField(default=0)

class Parcel(models.Model):
    order_id = models.IntegerField()
"""

DEPOSIT_TEN_TIMES = """
from shop.models import Account
from shop.tasks import deposit

account = Account.objects.create()
for _ in range(10):
    deposit.using(group="account-7").enqueue(account.pk, 1)
"""


@pytest.fixture
def snapshot_server(default_server: Server, tmp_path: Path) -> Iterator[Server]:
    """A server that restores its last snapshot when it restarts."""
    server = start_server(
        default_server.kind, tmp_path / "server", extra_args=["--appendonly", "no"]
    )
    yield server
    server.stop()


@pytest.mark.long
def test_once_example_survives_snapshot_restore(project: Project, snapshot_server: Server):
    _create_shop(project, "exactly-once", snapshot_server)
    project.shell(DEPOSIT_TEN_TIMES)

    with redis.Redis.from_url(snapshot_server.url) as client:
        client.save()
    for batch in (32, 1):
        with redis.Redis.from_url(snapshot_server.url) as client:
            assert client.llen("gq:{default:0}:q:account-7") == 10
            project.run(f"django-admin run_group_workers --burst --batch {batch}")
            assert client.llen("gq:{default:0}:q:account-7") == 0
        assert project.shell("print(Account.objects.get().balance)").strip() == "10"
        snapshot_server.kill()
        snapshot_server.start()


@pytest.mark.long
def test_durable_example_survives_a_flush(
    project: Project, default_client: redis.Redis, default_server: Server
):
    _create_shop(project, "durable", default_server)
    project.shell("from shop.tasks import pack; pack.enqueue(17)")

    default_client.flushall()
    project.run("django-admin run_group_workers --burst")

    assert project.shell("print(Parcel.objects.get().order_id)").strip() == "17"


@pytest.mark.long
def test_transport_example_runs_without_django(default_client: redis.Redis, default_server: Server):
    example = blocks(TRANSPORTS.read_text(), "python")[0].text
    code = example.replace("redis.Redis()", f"redis.Redis.from_url('{default_server.url}')")
    assert code != example

    result = subprocess.run(
        [sys.executable, "-c", f"{code}\nimport sys; assert 'django' not in sys.modules"],
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )

    assert result.returncode == 0, result.stderr
    assert result.stdout.splitlines() == re.findall(r"(?:^|  )# (.+)", example, re.MULTILINE)
    assert not default_client.keys("gq:{accounts:0}:q:*")


def test_publishing_examples_store_the_expected_messages(
    transactional_db: None, default_client: redis.Redis
):
    for page in ("how-to/publishing", "reference/scheduling", "reference/concurrency"):
        run_examples(DOCS / f"{page}.md")

    def topics(group: str) -> list[str]:
        elements = default_client.lrange(f"gq:{{default:0}}:q:{group}", 0, -1)
        return [re.findall(r'\["([\w.]+)"', element.decode())[0] for element in elements]

    assert topics("order-17") == ["orders.paid", "orders.paid"]
    assert topics("order-18") == ["orders.paid"]


def test_handler_examples_register_the_expected_topics(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(registry, "_handlers", {})

    for page in ("handlers", "batches", "coalescing"):
        run_examples(DOCS / f"how-to/{page}.md")

    assert set(handlers.registered()) == {
        "orders.paid",
        "partners.notified",
        "previews.outdated",
        "reports.requested",
    }


def test_signal_example_connects_its_receiver():
    [namespace] = run_examples(DOCS / "reference/signals.md")

    assert signals.group_halted.disconnect(namespace["page_operator"])


@pytest.mark.long
def test_workers_start_with_a_second_queue(
    project: Project, default_client: redis.Redis, default_server: Server
):
    text = (DOCS / "how-to/queues.md").read_text()
    project.environment["REDIS_URL"] = default_server.url
    [second_queue] = blocks(text, "sh")
    project.run("django-admin startproject mysite .")
    project.write(SETTINGS_BLOCK, *blocks(text, "python"))

    project.run("python manage.py migrate")
    project.run("python manage.py run_group_workers --burst")
    project.run(second_queue.text, "--burst")


def _create_shop(project: Project, guide: str, server: Server) -> None:
    """Create a project with the production settings and the task that opens a guide."""
    project.create_from_manual()
    project.environment["REDIS_URL"] = server.url
    task = blocks((DOCS / f"how-to/{guide}.md").read_text(), "python")[0]
    project.write(Block("python", MODELS), task)
    project.run("django-admin migrate --run-syncdb")
