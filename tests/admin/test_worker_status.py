"""Tests for how the admin shows a worker that was killed."""

from __future__ import annotations

import io

import pytest
import redis
from django.core.management import call_command
from django.test import Client

from groupqueue.core import calls
from groupqueue.queues import get_queue
from groupqueue.transport.redis import RedisTransport
from tests.admin.conftest import admin_url, get_page


def test_killed_worker_is_not_shown_as_working(
    viewer: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    shard.perform(calls.worker.heartbeat(shard.prefix, "w", {"state": "working"}, kept_ms=600_000))
    default_client.zincrby(f"{shard.prefix}:workers", -51_000, "w")
    output = io.StringIO()

    (row,) = get_page(viewer, admin_url("workers")).tables["workers"]
    call_command("group_queues", "stats", stdout=output)

    assert row["State"].text == "unresponsive"
    assert "unresponsive" in output.getvalue()
    assert "working" not in output.getvalue()


def beat(shard: RedisTransport, worker: str, prefix: str = "") -> calls.worker.Heartbeat:
    fields = {"state": "working", "host": "web-1"}
    return shard.perform(
        calls.worker.heartbeat(prefix or shard.prefix, worker, fields, kept_ms=60_000)
    )


def silence(shard: RedisTransport, worker: str, seconds: int, prefix: str = "") -> None:
    shard.client.zincrby(f"{prefix or shard.prefix}:workers", -seconds * 1000, worker)


def get_lost_ids() -> list[str]:
    return [worker.id for worker in get_queue().snapshot().lost_workers]


@pytest.mark.parametrize("removed_by", ["worker", "older worker", "supervisor"])
def test_lost_worker_stays_listed_but_is_not_counted(
    viewer: Client, shard: RedisTransport, removed_by: str
) -> None:
    beat(shard, "killed")
    if removed_by == "supervisor":
        shard.perform(calls.worker.depart(shard.prefix, "killed", is_lost=True))
    elif removed_by == "worker":
        silence(shard, "killed", 61)
    else:
        silence(shard, "killed", 20)
        beat(shard, "live")
        shard.client.zrem(f"{shard.prefix}:workers", "killed")
    output = io.StringIO()

    reply = beat(shard, "live")
    tables = get_page(viewer, admin_url("workers")).tables
    snapshot = get_queue().snapshot()
    call_command("group_queues", "stats", stdout=output)

    (row,) = tables["lost-workers"]
    assert (row["Worker"].text, row["State"].text, row["Host"].text) == ("killed", "lost", "web-1")
    assert [row["Worker"].text for row in tables["workers"]] == ["live"]
    assert (reply.workers, snapshot.worker_count, snapshot.workers_alive) == (1, 1, 1)
    assert ["killed", "lost"] in (
        [word for word in line.split() if word in ("killed", "lost", "working")]
        for line in output.getvalue().splitlines()
    )
    assert "lost in the last hour: 1" in get_page(viewer, admin_url("now")).html
    for name in ("worker:killed", "workers:lost"):
        assert 3_000_000 < shard.client.pttl(f"{shard.prefix}:{name}") <= 3_600_000


def test_worker_is_no_longer_listed_as_lost_after_a_new_heartbeat(shard: RedisTransport) -> None:
    beat(shard, "frozen")
    silence(shard, "frozen", 61)
    shard.client.delete(f"{shard.prefix}:worker:frozen")  # Its status has expired.
    beat(shard, "live")
    assert get_lost_ids() == ["frozen"]

    beat(shard, "frozen")
    assert get_lost_ids() == []
    shard.perform(calls.worker.depart(shard.prefix, "frozen"))
    assert get_lost_ids() == []


def test_number_of_recorded_lost_workers_is_limited(shard: RedisTransport) -> None:
    beat(shard, "old")
    silence(shard, "old", 3601)
    beat(shard, "live")
    assert get_lost_ids() == []

    for number in range(105):
        beat(shard, f"w{number:03}")
        shard.perform(calls.worker.depart(shard.prefix, f"w{number:03}", is_lost=True))

    assert get_lost_ids() == [f"w{number:03}" for number in range(104, 4, -1)]


def test_lost_workers_are_only_recorded_on_shard_zero(shard: RedisTransport) -> None:
    prefix = shard.prefix.replace(":0}", ":1}")
    beat(shard, "elsewhere", prefix)
    silence(shard, "elsewhere", 61, prefix)

    beat(shard, "live", prefix)

    assert not shard.client.exists(f"{prefix}:workers:lost")
