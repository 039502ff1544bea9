"""Tests for how a killed worker is shown."""

from __future__ import annotations

import io

import redis
from django.core.management import call_command
from django.test import Client

from groupqueue.core import calls
from groupqueue.transport.redis import RedisTransport
from tests.admin.conftest import admin_url, get_page


def test_killed_worker_is_not_shown_as_working(
    viewer: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    shard.perform(calls.heartbeat(shard.prefix, "w", {"state": "working"}, kept_ms=600_000))
    default_client.zincrby(f"{shard.prefix}:workers", -51_000, "w")
    output = io.StringIO()

    (row,) = get_page(viewer, admin_url("workers")).tables["workers"]
    call_command("group_queues", "stats", stdout=output)

    assert row["State"].text == "unresponsive"
    assert "unresponsive" in output.getvalue()
    assert "working" not in output.getvalue()
