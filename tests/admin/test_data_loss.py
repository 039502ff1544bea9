"""Tests for how a loss of data is shown in the admin, the commands and the metrics."""

from __future__ import annotations

import datetime

import pytest
from django.test import Client

from groupqueue.core import calls
from groupqueue.integrations import prometheus
from groupqueue.queues import get_queue
from groupqueue.transport.redis import RedisTransport
from support.servers import Server
from tests.admin.conftest import admin_url
from tests.management.conftest import run_cli

TEXT = "Redis lost data"


def get_metric() -> float:
    text = prometheus.queue_metrics({"default": prometheus.read(get_queue())})
    return float(text.split('data_lost_timestamp_seconds{queue="default"} ')[1].split()[0])


@pytest.mark.parametrize("shards", [1, 3])
def test_loss_is_shown_everywhere(
    viewer: Client, shard: RedisTransport, default_server: Server, settings, shards: int
) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": default_server.url, "SHARDS": shards}}
    prefix = get_queue().shards.prefix(shards - 1)
    assert run_cli("doctor").code == get_metric() == 0
    assert run_cli("stats", "--json").document["data_lost_at"] is None
    assert TEXT not in viewer.get(admin_url("now")).text + run_cli("stats").stdout

    detected_ms = shard.perform(calls.worker.unregister(prefix, "worker", evidence="5 0 9 5"))

    doctor = run_cli("doctor", "--json")
    [finding] = doctor.document["queues"][0]["server"]
    assert (doctor.code, finding["id"], finding["level"]) == (4, "data-lost", "error")
    assert ("in shards 2" in finding["text"]) == (shards == 3)
    stats = run_cli("stats", "--json")
    detected_at = datetime.datetime.fromisoformat(stats.document["data_lost_at"])
    assert stats.code == 0
    assert round(detected_at.timestamp() * 1000) == round(get_metric() * 1000) == detected_ms
    assert TEXT in run_cli("stats").stdout
    assert TEXT in viewer.get(admin_url("now")).text
