"""Tests for how kept and restored messages are shown in the admin, commands and metrics."""

from __future__ import annotations

import pytest
import redis
from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext

from groupqueue import Outgoing, publish_many
from groupqueue.core import calls
from groupqueue.integrations import prometheus
from groupqueue.outbox.backlog import Backlog, get_backlog
from groupqueue.outbox.models import KeptMessage
from groupqueue.queues import get_queue
from support.servers import Server
from tests.admin.conftest import admin_url
from tests.durable.conftest import relay
from tests.management.conftest import run_cli

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True, params=[1, 3], ids=["unsharded", "sharded"])
def _publish(request, settings, default_server: Server, default_client: redis.Redis) -> None:
    options = {"CONNECTION": default_server.url, "OUTBOX": True, "SHARDS": request.param}
    settings.GROUPQUEUE = {"default": options | {"DURABLE": True}, "plain": options}
    publish_many(Outgoing("topic", number, group=f"group-{number}") for number in range(12))


def get_metrics(*names: str) -> list[float]:
    readings = {"default": prometheus.read(get_queue())}
    text = prometheus.queue_metrics(readings, {"default": get_backlog("default")})
    return [float(text.split(f'_{name}{{queue="default"}} ')[1].split()[0]) for name in names]


def test_kept_rows_are_not_a_backlog(viewer: Client) -> None:
    outbox = run_cli("stats", "--json").document["outbox"]

    assert outbox == Backlog().to_dict() | {"kept": 12}
    assert "kept in the database: 12" in run_cli("stats").stdout
    assert "Kept in the database" in viewer.get(admin_url("now")).text
    assert get_metrics("outbox_kept_messages", "outbox_messages") == [12, 0]
    assert run_cli("relay").code == run_cli("doctor", "--fail-level=warning").code == 0


def test_kept_rows_are_only_counted_for_queues_that_have_any() -> None:
    with CaptureQueriesContext(connection) as queries:
        assert get_backlog("plain") == Backlog()

    [lookup] = [query["sql"] for query in queries if KeptMessage._meta.db_table in query["sql"]]
    assert lookup.endswith("LIMIT 1")


def test_restored_messages_are_reported(viewer: Client, default_client: redis.Redis) -> None:
    text = "restored from the database: 12"
    assert run_cli("stats", "--json").document["replayed"] == 0
    relay()

    default_client.flushdb()
    relay()

    assert run_cli("stats", "--json").document["replayed"] == 12
    assert get_metrics("replayed_messages") == [12]
    assert text in run_cli("stats").stdout
    assert run_cli("doctor").code == 0

    get_queue().perform(
        calls.worker.unregister(get_queue().shards.prefix(0), "worker", evidence="5 0 99 5")
    )

    [finding] = run_cli("doctor", "default", "--json").document["queues"][0]["notices"][:1]
    assert run_cli("doctor").code == 0
    assert finding["id"] == "data-lost"
    assert text in finding["text"]
    assert "missing" not in finding["hint"]
    assert run_cli("stats").stdout.count(text) == 1
    assert text in viewer.get(admin_url("now")).text
