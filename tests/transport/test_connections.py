"""Tests for resolving the CONNECTION setting and caching transports."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from typing import Any

import pytest
import redis
from django.test import override_settings

from groupqueue import get_queue
from groupqueue.exceptions import ConfigurationError, UnknownQueue
from groupqueue.transport import base, connections
from groupqueue.transport.connections import (
    get_async_transport,
    get_transport,
    location,
    new_transport,
)
from groupqueue.transport.diagnostics.acl import acl_rule
from support.servers import Server, wait_until
from tests.transport.shards import row


def configured(connection: object, **keys: object) -> Any:
    """Override the default queue's settings."""
    return override_settings(GROUPQUEUE={"default": {"CONNECTION": connection, **keys}})


@pytest.fixture(autouse=True)
def _reset_transports() -> Iterator[None]:
    yield
    connections.reset_transports()


def make_client() -> redis.Redis:
    """A valid client factory."""
    return redis.Redis(host="made.invalid", port=7, db=2)


def make_text() -> str:
    """An invalid factory that returns a URL instead of a client."""
    return "redis://localhost"


ready_client = redis.Redis(host="ready.invalid", port=8)
MODULE = "tests.transport.test_connections"
CACHES = {
    "default": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"},
    "queue": {
        "BACKEND": "django_redis.cache.RedisCache",
        "LOCATION": "redis://cache.invalid:7002/5",
        "OPTIONS": {"CLIENT_CLASS": "django_redis.client.DefaultClient"},
    },
}


def test_location_returns_the_server_url_without_credentials():
    for connection, expected in (
        ("redis://here.invalid:7001/3", "redis://here.invalid:7001/3"),
        ("redis://user:secret@here.invalid/1", "redis://here.invalid:6379/1"),
        ("unix:///run/x.sock?db=4", "unix:///run/x.sock?db=4"),
        (f"{MODULE}.make_client", "redis://made.invalid:7/2"),
        (f"{MODULE}.ready_client", "redis://ready.invalid:8/0"),
        (make_client, "redis://made.invalid:7/2"),
        ("queue", "redis://cache.invalid:7002/5"),
    ):
        with row(connection), override_settings(CACHES=CACHES), configured(connection):
            assert location("default") == expected


def test_invalid_connection_error_names_setting():
    for connection, pattern in (
        ("redis://here:port/0", "CONNECTION"),
        ("default", "django-redis"),
        ("no_such_cache", "no_such_cache"),
        ("tests.no_such_module.client", "no_such_module"),
        (f"{MODULE}.no_such_name", "no_such_name"),
        (f"{MODULE}.make_text", "redis.Redis"),
        (lambda: None, "None"),
    ):
        with row(pattern), configured(connection):
            with pytest.raises(ConfigurationError, match=pattern) as excinfo:
                new_transport("default")
            assert "GROUPQUEUE['default']['CONNECTION']" in str(excinfo.value)

    for function in (get_transport, new_transport, location):
        with pytest.raises(UnknownQueue, match="nowhere"):
            function("nowhere")


def test_temporary_transports_do_not_leak_connections(
    default_client: redis.Redis, default_server: Server
):
    gc.collect()
    alive = len(base._transports)
    connected = len(default_client.client_list())
    with configured(default_server.url):
        for _ in range(5):
            location("default")
            get_queue("default", fail_fast=True).snapshot()

    gc.collect()
    assert len(base._transports) <= alive
    # There may be fewer if an earlier test's connection was still closing.
    wait_until(lambda: len(default_client.client_list()) <= connected, "no other connections")


def test_transport_is_cached_until_settings_change(
    default_client: redis.Redis, default_server: Server
):
    queues = {name: {"CONNECTION": default_server.url} for name in ("default", "other")}
    with override_settings(GROUPQUEUE=queues):
        before = get_transport()
        assert before is get_transport("default")
        assert get_transport("other") is not before
        assert get_transport("other").prefix == "gq:{other:0}"
        assert new_transport("default") is not before
    with configured(default_server.url, ARRIVAL="front"):
        assert get_transport() is not before
        get_transport().publish("group", b"1")
        assert default_client.zscore("gq:{default:0}:ready:0", "group") == 0


def test_prefixes_isolate_projects_in_one_database(
    default_client: redis.Redis, default_server: Server
):
    async def publish_from_loop() -> None:
        transport = get_async_transport()
        await transport.publish("g", b"2")
        await transport.close()

    with configured(default_server.url, PREFIX="shop-staging"):
        get_transport().publish("g", b"1")
        asyncio.run(publish_from_loop())
        assert get_queue().peek("g").depth == 2
        assert "ACL SETUSER default ~shop-staging:* +eval" in acl_rule(get_transport(), ["eval"])
    with configured(default_server.url, PREFIX="shop"):
        assert get_queue().peek("g").depth == 0

    assert all(key.startswith(b"shop-staging:{default:0}:") for key in default_client.keys("*"))


def test_async_transport_is_cached_per_event_loop(default_client: redis.Redis):
    seen = []

    async def use() -> None:
        transport = get_async_transport()
        assert get_async_transport() is transport
        seen.append(transport)
        await transport.publish("group", b"1")
        await transport.close()

    asyncio.run(use())
    asyncio.run(use())

    assert seen[0] is not seen[1]
    assert default_client.llen("gq:{default:0}:q:group") == 2


def test_queues_with_the_same_connection_share_connections(default_server: Server, settings):
    url = default_server.url
    settings.GROUPQUEUE = {
        "default": {"CONNECTION": url},
        "mail": {"CONNECTION": url},
        "other": {"CONNECTION": f"{url}?client_name=other"},
    }

    def get_ids() -> list[int]:
        return [get_transport(name).client.client_id() for name in settings.GROUPQUEUE]

    before = get_ids()
    for name in settings.GROUPQUEUE:
        get_transport(name).close()
        get_transport(name).begin_anew_after_fork()
    after = get_ids()

    for default, mail, other in (before, after):
        assert default == mail != other
