"""Tests for the throughput and backlog graphs."""

from __future__ import annotations

import pytest
import redis
from django.test import Client

from groupqueue.admin.components import GRAPH_HEIGHT
from groupqueue.transport.redis import RedisTransport
from tests.admin.conftest import admin_url, get_page

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize("name", ["now", "overview"])
def test_graph_shows_data_for_the_selected_time_range(
    viewer: Client,
    shard: RedisTransport,
    default_client: redis.Redis,
    calls_made: list[str],
    name: str,
) -> None:
    now = int(default_client.time()[0]) // 60
    default_client.hset(f"{shard.prefix}:stats:{now - 20}", "published", 7)
    default_client.hset(f"{shard.prefix}:stats:{now - 23 * 60}", "published", 30)

    for hours, published in (("1", 7), ("24", 37), ("nonsense", 7)):
        calls_made.clear()
        page = get_page(viewer, admin_url(name), hours=hours)

        assert len(calls_made) <= 20  # A day of the topics' statistics takes twelve.
        rows = page.tables["trend-0-table"]
        assert sum(int(row["Published"].text) for row in rows) == published
        assert any("Published: 7" in (attrs.get("data-tooltip") or "") for _, attrs in page.tags)
        links = [attrs.get("href") for _, attrs in page.tags]
        assert any(link.endswith("hours=24#trend-0") for link in links if link)


def test_publishing_spike_does_not_flatten_the_other_lines(
    viewer: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    key = f"{shard.prefix}:stats:{int(default_client.time()[0]) // 60 - 20}"
    default_client.hset(key, mapping={"published": 1_000_000, "acked": 40, "retried": 20})

    page = get_page(viewer, admin_url("now"))

    peaks = {
        attrs["class"]: min(float(point.split(",")[1]) for point in attrs["points"].split())
        for tag, attrs in page.tags
        if tag == "polyline"
    }
    assert (peaks["series-finished"], peaks["series-failed"]) == (0, GRAPH_HEIGHT / 2)
