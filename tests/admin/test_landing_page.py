"""Tests for the problems and backlog bars on the landing page."""

from __future__ import annotations

import pytest
import redis
from django.test import Client

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.snapshot import encode_running
from groupqueue.transport.redis import RedisTransport
from tests.admin.conftest import admin_url, get_page, publish_and_claim
from tests.management.conftest import run_cli


@pytest.mark.parametrize("name", ["overview", "now"])
def test_problems_are_shown_before_backlog_bars(
    viewer: Client, busy_shard: RedisTransport, name: str
) -> None:
    page = get_page(viewer, admin_url(name), part="live")

    assert page.html.index("Halted groups: 1") < page.html.index("<rect")
    assert "No problems" not in page.html
    segments = [
        (attrs["class"], attrs["x"], attrs["width"])
        for tag, attrs in page.tags
        if tag == "rect" and "class" in attrs
    ]
    assert segments[:4] == [
        ("state-due", "0.00%", "33.33%"),
        ("state-leased", "33.33%", "33.33%"),
        ("state-held", "66.67%", "33.33%"),
        ("state-parked", "0.00%", "33.33%"),
    ]


def test_idle_queues_have_no_problems(viewer: Client, two_queues: None, page_url: str) -> None:
    page = get_page(viewer, page_url)

    assert "No problems" in page.texts["problems"]
    assert "aren't checked here" in page.texts["problems"]
    assert "invoices" in page.texts["tiers-1"]


def test_killed_worker_is_flagged_and_not_counted(
    viewer: Client, busy_shard: RedisTransport, default_client: redis.Redis, page_url: str
) -> None:
    busy_shard.perform(
        calls.worker.heartbeat(busy_shard.prefix, "w", {"pid": 7}, retention_ms=600_000)
    )
    default_client.zincrby(f"{busy_shard.prefix}:workers", -51_000, "w")

    page = get_page(viewer, page_url)

    assert page.counters["Workers"] == "0"
    assert "No workers" in page.html
    assert "Unresponsive workers: 1" in page.html


@pytest.mark.parametrize("name", ["overview", "now"])
def test_admin_and_doctor_list_the_same_problems(
    viewer: Client, shard: RedisTransport, name: str
) -> None:
    shard.settle(Settlement.dead(publish_and_claim(shard, "order-1", 0, messages=1), "skipped"))
    assert run_cli("doctor", "--fail-level=warning").code == 0
    fields = {"running": encode_running([("stock.sync", "<b>partner", 45 * 60)])}
    shard.perform(calls.worker.heartbeat(shard.prefix, "w", fields, retention_ms=600_000))

    [report] = run_cli("doctor", "--json").document["queues"]
    page = get_page(viewer, admin_url(name))

    [hung], [dead] = report["server"], report["notices"]
    assert (hung["id"], dead["id"]) == ("long-running", "dead-letters")
    assert "45 min" in hung["text"]
    assert dead["text"] in run_cli("doctor").stdout
    assert page.html.count('<li class="level-') == 2
    for problem in (hung, dead):
        assert problem["text"] in page.texts["problems"].lower()
    assert "<b>" not in page.html
