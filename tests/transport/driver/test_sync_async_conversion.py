"""Tests that one configured client serves both sync and async code."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis
import redis.asyncio
import redis.asyncio.sentinel
import redis.sentinel
import valkey
import valkey.asyncio
import valkey.asyncio.sentinel
import valkey.sentinel

from groupqueue import get_queue
from groupqueue.exceptions import ConfigurationError, InvalidArgument
from groupqueue.transport import connections
from groupqueue.transport.async_redis import AsyncRedisTransport
from groupqueue.transport.connections import get_async_transport, get_transport, location
from groupqueue.transport.driver.sync_async_conversion import to_async_client, to_sync_client
from groupqueue.transport.redis import RedisTransport
from support.sentinel import NAME, sentinel
from support.servers import Server
from tests.table_rows import row
from tests.tls import PASSWORD, TUNNEL, USER, Certificates, endpoint

PREFIX = "gq:{default:0}"
CLIENT_CLASSES: dict[str, Any] = {
    "redis": redis.Redis,
    "redis.asyncio": redis.asyncio.Redis,
    "valkey": valkey.Valkey,
    "valkey.asyncio": valkey.asyncio.Valkey,
}
SENTINELS: dict[str, Any] = {
    "redis": redis.sentinel.Sentinel,
    "redis.asyncio": redis.asyncio.sentinel.Sentinel,
    "valkey": valkey.sentinel.Sentinel,
    "valkey.asyncio": valkey.asyncio.sentinel.Sentinel,
}


class Provider(redis.CredentialProvider):
    """A project's credential provider."""

    def get_credentials(self) -> tuple[str, str]:
        """Return username and password."""
        return USER, PASSWORD


@pytest.fixture(autouse=True)
def _reset_transports() -> Iterator[None]:
    yield
    connections.reset_transports()


def check_sync_and_async(settings: Any, make_client: Callable[[], Any]) -> None:
    """Publish and take a snapshot through both the sync and the async API."""
    settings.GROUPQUEUE = {"default": {"CONNECTION": make_client}}
    before = get_queue().snapshot().counters.get("published", 0)

    async def publish_and_count() -> int:
        transport = get_async_transport()
        await transport.publish("group", b"1")
        published = (await get_queue().asnapshot()).counters.get("published", 0)
        await transport.close()
        return published

    get_transport().publish("group", b"1")
    assert asyncio.run(publish_and_count()) == before + 2
    assert get_queue().snapshot().counters.get("published", 0) == before + 2


def test_all_client_classes_work_sync_and_async(default_server: Server, settings: Any):
    for name, cls in CLIENT_CLASSES.items():
        with row(name):
            check_sync_and_async(settings, partial(cls, port=default_server.port, db=3))
            assert location("default") == f"redis://localhost:{default_server.port}/3"


@pytest.mark.long
def test_tls_and_credentials_are_preserved(tmp_path: Path, settings: Any):
    certificates = Certificates(tmp_path / "certificates")
    with endpoint(TUNNEL, tmp_path / "server", certificates) as tls:
        options = {
            "host": "127.0.0.1",
            "port": tls.port,
            "ssl": True,
            "ssl_ca_certs": str(certificates.authority),
        }
        for name, cls in CLIENT_CLASSES.items():
            for auth in (
                {"username": USER, "password": PASSWORD},
                {"credential_provider": Provider()},
            ):
                with row(name, *auth):
                    check_sync_and_async(settings, partial(cls, **options, **auth))


def test_sentinel_clients_work_sync_and_async(
    default_server: Server, tmp_path: Path, settings: Any
):
    with sentinel(default_server, tmp_path / "sentinel") as port:
        for name, cls in SENTINELS.items():
            with row(name):
                check_sync_and_async(
                    settings, lambda cls=cls: cls([("127.0.0.1", port)]).master_for(NAME)
                )


async def test_transports_accept_valkey_clients(default_server: Server, queue_prefix: str):
    transport = RedisTransport(valkey.Valkey(port=default_server.port), queue_prefix)
    async_transport = AsyncRedisTransport(
        valkey.asyncio.Valkey(port=default_server.port), queue_prefix
    )

    transport.publish("group", b"1")
    lease = await async_transport.claim("worker", 30)

    assert transport.ack(lease) == 0
    transport.close()
    await async_transport.close()


async def test_unsupported_options_are_rejected(settings: Any):
    with_ocsp = redis.Redis(ssl=True, ssl_validate_ocsp=True)
    with_callback = redis.Redis(redis_connect_func=lambda connection: connection.on_connect())
    valkey_client = valkey.Valkey(valkey_connect_func=lambda connection: connection.on_connect())
    for client, convert, pattern in (
        (with_ocsp, to_async_client, "ssl_validate_ocsp, which async"),
        (with_callback, to_async_client, "redis_connect_func"),
        (valkey_client, to_sync_client, "valkey_connect_func, which sync"),
    ):
        with row(pattern), pytest.raises(InvalidArgument, match=pattern):
            convert(client)
    for client in (with_ocsp, with_callback):
        assert to_sync_client(client) is client

    settings.GROUPQUEUE = {"default": {"CONNECTION": lambda: 5}}
    with pytest.raises(ConfigurationError, match=r"redis\.Redis.*got int"):
        get_async_transport()
