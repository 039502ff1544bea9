"""Tests for the server checks of the `doctor` subcommand."""

from __future__ import annotations

import re
import time
from pathlib import Path

import pytest
import redis

from groupqueue.core.calls.worker import SCHEMA_VERSION
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.diagnostics.doctor import check_queue, check_transport
from groupqueue.transport.diagnostics.preflight import Finding
from groupqueue.transport.redis import RedisTransport
from support.clusters import HOST
from support.sentinel import NAME, sentinel
from support.servers import Server, free_port, start_server, wait_until
from tests.transport.shards import row

META = "gq:{default:0}:meta"


def run_checks(raw_client: redis.Redis, **options) -> list[Finding]:
    """Return the findings for the default queue."""
    transport = RedisTransport(raw_client, "gq:{default:0}")
    try:
        return check_transport(transport, **options)
    finally:
        transport.close()


def test_preflight_checks_are_included(raw_client: redis.Redis):
    raw_client.hset(META, "schema", SCHEMA_VERSION)
    assert run_checks(raw_client) == []

    raw_client.config_set("appendonly", "no")
    raw_client.config_set("maxmemory-policy", "allkeys-lru")
    assert [finding.id for finding in run_checks(raw_client)] == ["eviction", "no-append-only-file"]


def test_clock_skew_is_reported_but_latency_is_not(raw_client: redis.Redis):
    for ahead_seconds, text in ((3600, "behind"), (-3600, "ahead of")):
        [finding] = run_checks(raw_client, clock=lambda ahead=ahead_seconds: time.time() + ahead)
        assert re.search(rf" 3[56]\d\d seconds {text} this machine's$", finding.text)
    for seconds in (3, -3):
        assert run_checks(raw_client, clock=lambda ahead=seconds: time.time() + ahead) == []
    for seconds in (3, 30):
        readings = iter([time.time() - seconds, time.time() + seconds])
        assert run_checks(raw_client, clock=lambda readings=readings: next(readings)) == []


def test_high_memory_usage_is_reported(raw_client: redis.Redis):
    used = raw_client.info("memory")["used_memory"]
    raw_client.config_set("maxmemory", used * 10)
    assert run_checks(raw_client) == []
    # The filler is much larger than the fluctuating client buffers, which SET would inflate.
    raw_client.setrange("filler", used * 6, b"x")
    raw_client.config_set("maxmemory", int(raw_client.info("memory")["used_memory"] * 1.1))

    [finding] = run_checks(raw_client)

    assert (finding.id, finding.level) == ("memory", "warning")
    assert "% of maxmemory" in finding.text


def test_unknown_schema_version_is_reported(raw_client: redis.Redis):
    for version in (str(SCHEMA_VERSION + 1), "new", "-1", "²"):
        raw_client.hset(META, "schema", version)
        with row(version):
            [finding] = run_checks(raw_client)
            assert (finding.id, finding.level) == ("schema", "error")
            assert repr(version) in finding.text

    # A key of the wrong type must not abort the checks.
    raw_client.set(META, 1)
    assert run_checks(raw_client) == []


def test_check_raises_server_unavailable_if_server_is_unreachable(settings):
    settings.GROUPQUEUE = {"default": {"CONNECTION": f"redis://127.0.0.1:{free_port()}/0"}}

    with pytest.raises(ServerUnavailable):
        check_queue("default")


def test_min_replicas_settings_are_recommended_with_sentinel(own_server: Server, tmp_path: Path):
    def is_recommended(client: redis.Redis) -> bool:
        return "no-min-replicas" in [finding.id for finding in run_checks(client)]

    with (
        sentinel(own_server, tmp_path / "sentinel") as port,
        redis.Redis(HOST, own_server.port) as direct,
    ):
        client = redis.Sentinel([(HOST, port)]).master_for(NAME)
        assert not is_recommended(client)  # Without a replica, there is no failover.
        direct.config_set("repl-diskless-sync", "no")
        options = ("--replicaof", HOST, str(own_server.port))
        replica = start_server(own_server.kind, tmp_path / "replica", extra_args=options)
        try:
            wait_until(lambda: "online" in str(direct.info("replication")), "the replica")
            assert (is_recommended(client), is_recommended(direct)) == (True, False)
            direct.config_set("min-replicas-to-write", 1)
            assert not is_recommended(client)
            direct.config_set("min-replicas-max-lag", 0)
            assert is_recommended(client)
        finally:
            replica.kill()
