"""Tests for the notices and backlog bars on the landing page."""

from __future__ import annotations

import pytest
import redis
from django.test import Client

from groupqueue.core import calls
from groupqueue.transport.redis import RedisTransport
from tests.admin.conftest import admin_url, get_page


@pytest.mark.parametrize("name", ["overview", "now"])
def test_problem_notices_are_shown_above_backlog_bars(
    viewer: Client, busy_shard: RedisTransport, name: str
) -> None:
    page = get_page(viewer, admin_url(name), part="live")

    assert (
        page.html.index("Halted groups: 1")
        < page.html.index("tier-bars")
        < page.html.index("<table")
    )
    assert "notice success" not in page.html
    segments = [
        (attrs["class"], attrs["x"], attrs["width"])
        for tag, attrs in page.tags
        if tag == "rect" and "class" in attrs
    ]
    assert segments[:4] == [
        ("leased", "0.00%", "33.33%"),
        ("due", "33.33%", "33.33%"),
        ("held", "66.67%", "33.33%"),
        ("parked", "0.00%", "33.33%"),
    ]


def test_idle_queues_need_no_attention(viewer: Client, two_queues: None, page_url: str) -> None:
    page = get_page(viewer, page_url)

    assert "notice success" in page.html
    assert "invoices" in page.texts["tier-bars-1"]


def test_killed_worker_is_flagged_and_not_counted(
    viewer: Client, busy_shard: RedisTransport, default_client: redis.Redis, page_url: str
) -> None:
    busy_shard.perform(calls.worker.heartbeat(busy_shard.prefix, "w", {"pid": 7}, kept_ms=600_000))
    default_client.zincrby(f"{busy_shard.prefix}:workers", -51_000, "w")

    page = get_page(viewer, page_url)

    assert page.counters["Workers"] == "0"
    assert "No workers" in page.html
    assert "Unresponsive workers: 1" in page.html
