"""Does a checkup find what is unwise about a server that works?"""

from __future__ import annotations

import re
import time

import pytest
import redis

from groupqueue.core.calls import SCHEMA_VERSION
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.diagnostics.doctor import check_queue, check_transport
from groupqueue.transport.diagnostics.preflight import Finding
from groupqueue.transport.redis import RedisTransport
from tests.servers import free_port
from tests.transport.shards import row

META = "gq:{default:0}:meta"
FENCE = "gq:{default:0}:fence"


def found(raw_client: redis.Redis, **options) -> list[Finding]:
    """Return what a checkup of the default queue finds."""
    transport = RedisTransport(raw_client, "gq:{default:0}")
    try:
        return check_transport(transport, **options)
    finally:
        transport.close()


def test_a_checkup_includes_what_a_worker_must_know(raw_client: redis.Redis):
    raw_client.hset(META, "schema", SCHEMA_VERSION)
    assert found(raw_client) == []

    raw_client.config_set("appendonly", "no")
    raw_client.config_set("maxmemory-policy", "allkeys-lru")
    assert [finding.id for finding in found(raw_client)] == ["eviction", "no-append-only-file"]


def test_clocks_that_differ_are_found_and_a_slow_answer_is_no_difference(raw_client: redis.Redis):
    for ahead_seconds, text in ((3600, "behind"), (-3600, "ahead of")):
        [finding] = found(raw_client, clock=lambda ahead=ahead_seconds: time.time() + ahead)
        assert re.search(rf" 3[56]\d\d seconds {text} this machine's$", finding.text)
    for seconds in (3, -3):
        assert found(raw_client, clock=lambda ahead=seconds: time.time() + ahead) == []
    for seconds in (3, 30):
        moments = iter([time.time() - seconds, time.time() + seconds])
        assert found(raw_client, clock=lambda moments=moments: next(moments)) == []


def test_a_clock_that_went_back_is_found(raw_client: redis.Redis):
    now_us = raw_client.time()[0] * 1_000_000
    for seconds in (-3600, 3, 10**10):
        raw_client.set(FENCE, now_us + seconds * 1_000_000)
        assert found(raw_client) == []

    raw_client.set(FENCE, now_us + 3_600_000_000)
    [finding] = found(raw_client)
    assert (finding.id, finding.level) == ("clock-back", "warning")
    assert re.search(r" is (3600|359\d) seconds behind its last lease$", finding.text)

    raw_client.delete(FENCE)
    raw_client.rpush(FENCE, "a wrong type does not end a checkup")
    assert found(raw_client) == []


def test_memory_that_runs_out_is_found(raw_client: redis.Redis):
    used = raw_client.info("memory")["used_memory"]
    raw_client.config_set("maxmemory", used * 10)
    assert found(raw_client) == []
    # The filler outweighs client buffers, which come and go. SET would inflate them as well.
    raw_client.setrange("filler", used * 6, b"x")
    raw_client.config_set("maxmemory", int(raw_client.info("memory")["used_memory"] * 1.1))

    [finding] = found(raw_client)

    assert (finding.id, finding.level) == ("memory", "warning")
    assert "% of maxmemory" in finding.text


def test_a_layout_that_is_not_known_is_found(raw_client: redis.Redis):
    for noted in (str(SCHEMA_VERSION + 1), "new", "-1", "²"):
        raw_client.hset(META, "schema", noted)
        with row(noted):
            [finding] = found(raw_client)
            assert (finding.id, finding.level) == ("schema", "error")
            assert repr(noted) in finding.text

    # A wrong type does not end a checkup.
    raw_client.set(META, 1)
    assert found(raw_client) == []


def test_a_server_that_does_not_answer_is_unavailable(settings):
    settings.GROUPQUEUE = {"default": {"CONNECTION": f"redis://127.0.0.1:{free_port()}/0"}}

    with pytest.raises(ServerUnavailable):
        check_queue("default")
