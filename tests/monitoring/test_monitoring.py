"""Tests for the statistics and metrics endpoints."""

from __future__ import annotations

import re
import subprocess
import threading
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace

import pytest
import redis
from django.contrib.auth.models import Permission, User
from django.db import OperationalError
from django.test import Client
from pytest_django import Settings

from groupqueue import publish
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.topic_statistics import TopicStats, bin_durations
from groupqueue.integrations.prometheus import worker_metrics
from groupqueue.monitoring import responses
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.transport.connections import get_transport
from groupqueue.worker.supervisor.health import Health
from groupqueue.worker.supervisor.process_status import ProcessStatus
from support.servers import free_port
from tests.configuration import configure_queue
from tests.markdown import DOCS
from tests.monitoring.promtool import PROMTOOL

TOKEN = {"headers": {"Authorization": "Bearer moonlight"}}


@pytest.fixture(autouse=True)
def _token(settings: Settings, default_client: redis.Redis) -> None:
    settings.GROUPQUEUE_MONITORING_TOKEN = "moonlight"


@pytest.fixture(autouse=True)
def _long_outbox_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(responses, "QUERY_TIMEOUT_SECONDS", 60)
    monkeypatch.setattr(responses, "_queries", {})


def scrape(client: Client) -> dict[str, float]:
    """Return the default queue's metrics that have no labels other than the queue name."""
    text = client.get("/queues/metrics", **TOKEN).content.decode()
    samples = re.findall(r'groupqueue_(\w+)\{queue="default"\} (.+)', text)
    return {name: float(value) for name, value in samples}


def add_unreachable_queue(settings: Settings) -> None:
    unreachable = {"CONNECTION": f"redis://127.0.0.1:{free_port()}/0"}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"], "broken": unreachable}


def test_monitoring_token_grants_access_without_database_queries(
    client: Client, settings: Settings
) -> None:
    for url in ("/queues/stats.json", "/queues/metrics"):
        assert client.get(url, **TOKEN).status_code == HTTPStatus.OK
        assert client.post(url, **TOKEN).status_code == HTTPStatus.METHOD_NOT_ALLOWED
        for wrong in ("Bearer sunlight", "Bearer", "Basic moonlight", "Bearer möndlicht", ""):
            response = client.get(url, headers={"Authorization": wrong})
            assert response.status_code == HTTPStatus.UNAUTHORIZED
            assert response.headers["WWW-Authenticate"] == "Bearer"
    settings.GROUPQUEUE_MONITORING_TOKEN = None
    for header in ("Bearer", "Bearer ", "Bearer None"):
        response = client.get("/queues/metrics", headers={"Authorization": header})
        assert response.status_code == HTTPStatus.UNAUTHORIZED


@pytest.mark.django_db
def test_view_permission_grants_access(client: Client) -> None:
    user = User.objects.create_user("operator")
    client.force_login(user)
    assert client.get("/queues/stats.json").status_code == HTTPStatus.UNAUTHORIZED

    user.user_permissions.add(Permission.objects.get(codename="view_groupqueue"))

    assert client.get("/queues/stats.json").status_code == HTTPStatus.OK


def test_stats_include_healthy_and_unreachable_queues(client: Client, settings: Settings) -> None:
    add_unreachable_queue(settings)
    publish("note", {}, group="g", on_commit=False)

    healthy, broken = client.get("/queues/stats.json", **TOKEN).json()["queues"]

    assert (healthy["queue"], healthy["totals"]["messages"]) == ("default", 1)
    assert len(healthy["trend"]["minutes"]) == 60
    assert (broken["queue"], set(broken)) == ("broken", {"queue", "error"})


@pytest.mark.django_db(transaction=True)
def test_dashboard_and_alerts_only_use_exported_metrics(client: Client, settings: Settings) -> None:
    configure_queue(settings, OUTBOX=True, SHARDS=2)
    publish("note", {}, group="g", on_commit=False)
    transport = get_transport()
    transport.perform(
        calls.worker.report_metrics(transport.prefix, [("note", TopicStats(handled=1))])
    )
    status = ProcessStatus(longest_calls=[("default", "note", 1)])
    worker = Health([SimpleNamespace(process="runs", status=status, is_done=True)])
    worker.add_metrics("default", "note", "handled=1")
    text = client.get("/queues/metrics", **TOKEN).content.decode() + worker_metrics(worker)
    exported = set(re.findall(r"^(groupqueue_\w+)", text, re.MULTILINE))

    for name in ("alerts.yaml", "grafana.json", "keda.yaml"):
        referenced = re.findall(r"groupqueue_\w+", (DOCS / "deploy" / name).read_text())
        assert set(referenced) <= exported, name


@pytest.mark.long
@pytest.mark.skipif(not PROMTOOL, reason="promtool is not installed; see scripts/promtool")
def test_prometheus_config_is_valid(tmp_path: Path) -> None:
    for name in ("alerts.yaml", "prometheus.yaml"):
        text = (DOCS / "deploy" / name).read_text()
        (tmp_path / name).write_text(text.replace("/etc/prometheus/groupqueue-token", "/dev/null"))

    subprocess.run([PROMTOOL, "check", "config", tmp_path / "prometheus.yaml"], check=True)


def test_metrics_report_queue_state_without_group_labels(
    client: Client, settings: Settings
) -> None:
    add_unreachable_queue(settings)
    transport = get_transport()
    for group in ("tenant-1", "tenant-2", "tenant-3"):
        publish("note", {}, group=group, priority=2, on_commit=False)
    transport.settle(Settlement.halt(transport.claim("worker", 60), "max_attempts"))
    transport.settle(Settlement.dead(transport.claim("worker", 60), "why"))
    stats = bin_durations([2.0]) + TopicStats(handled=1)
    transport.perform(calls.worker.report_metrics(transport.prefix, [('no"te', stats)]))

    text = client.get("/queues/metrics", **TOKEN).content.decode()

    for line in (
        'up{queue="default"} 1.0',
        'up{queue="broken"} 0.0',
        'tier_messages{queue="default",tier="2"} 2.0',
        'tier_due{queue="default",tier="2"} 1.0',
        'halted_groups{queue="default"} 1.0',
        'dead_letters{queue="default"} 1.0',
        'workers{queue="default"} 0.0',
        'published_total{queue="default"} 3.0',
        'retried_total{queue="default"} 0.0',
    ):
        assert f"groupqueue_{line}\n" in text
    [median] = re.findall(r'topic_median_seconds\{queue="default",topic="no\\"te"\} (.+)', text)
    assert float(median) == pytest.approx(2, rel=0.13)
    assert "tenant" not in text
    assert set(re.findall(r'[{,](\w+)="', text)) == {"queue", "tier", "topic", "id", "level"}


@pytest.mark.django_db(transaction=True)
def test_outbox_metrics_are_exported_while_redis_is_down(
    client: Client, settings: Settings
) -> None:
    configure_queue(settings, OUTBOX=True, MAX_GROUP_DEPTH=1)
    for number in range(3):
        publish("note", number, group="full")
    publish("note", 1, group="one", dedup_key="key")
    publish("note", 2, group="other", dedup_key="key")
    OutgoingMessage.objects.update(published_ms=1)
    configure_queue(settings, CONNECTION=f"redis://127.0.0.1:{free_port()}/0")

    metrics = scrape(client)

    assert metrics.pop("outbox_oldest_age_seconds") > 3600
    assert metrics == {
        "up": 0,
        "outbox_up": 1,
        "outbox_messages": 2,
        "outbox_rejected_messages": 1,
        "outbox_kept_messages": 0,
    }


@pytest.mark.django_db(transaction=True)
def test_database_error_does_not_break_the_scrape(
    client: Client, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OperationalError("connection refused")

    configure_queue(settings, OUTBOX=True)
    with monkeypatch.context() as patch:
        patch.setattr("django.db.backends.base.base.BaseDatabaseWrapper.connect", fail)
        metrics = scrape(client)

    assert (metrics["up"], metrics["outbox_up"]) == (1, 0)
    assert "outbox_messages" not in metrics
    assert scrape(client)["outbox_up"] == 1


def test_metrics_scrapes_do_not_start_new_queries_while_the_database_hangs(
    client: Client, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    released, queries = threading.Event(), []

    def hang(queue: str) -> None:
        queries.append(queue)
        released.wait()

    configure_queue(settings, OUTBOX=True)
    monkeypatch.setattr(responses, "get_backlog", hang)
    monkeypatch.setattr(responses, "QUERY_TIMEOUT_SECONDS", 0.01)
    try:
        scrapes = [scrape(client) for _ in range(3)]
    finally:
        released.set()
        responses._queries["outbox", "default"].join()

    assert [(metrics["up"], metrics["outbox_up"]) for metrics in scrapes] == [(1, 0)] * 3
    assert queries == ["default"]


def test_slow_check_for_problems_is_reported_and_not_repeated(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = threading.Event()
    monkeypatch.setattr(responses, "find_problems", lambda *_: released.wait() and [])
    monkeypatch.setattr(responses, "QUERY_TIMEOUT_SECONDS", 0.01)
    publish("note", {}, group="g", on_commit=False)
    try:
        text = client.get("/queues/metrics", **TOKEN).content.decode()
        query = responses._queries["problems", "default"]
        assert scrape(client)["due_work"] == 1
        assert responses._queries["problems", "default"] is query
    finally:
        released.set()

    assert 'problems{id="unchecked",level="warning",queue="default"} 1.0' in text
