"""Do `publish` and `apublish` both come to the server that one client of the project's leads to?"""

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
from groupqueue.transport.driver.client_conversion import to_async_client, to_sync_client
from groupqueue.transport.redis import RedisTransport
from tests.sentinel import NAME, sentinel
from tests.servers import Server
from tests.table_rows import row
from tests.tls import PASSWORD, TUNNEL, USER, Certificates, endpoint

PREFIX = "gq:{default:0}"
KINDS: dict[str, Any] = {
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
def _forgotten() -> Iterator[None]:
    yield
    connections.reset_transports()


def check_both_ways(settings: Any, make_client: Callable[[], Any]) -> None:
    """Publish both ways to where a callable leads, and look both ways."""
    settings.GROUPQUEUE = {"default": {"CONNECTION": make_client}}
    before = get_queue().snapshot().counters.get("published", 0)

    async def publish_and_look() -> int:
        transport = get_async_transport()
        await transport.publish("group", b"1")
        published = (await get_queue().asnapshot()).counters.get("published", 0)
        await transport.close()
        return published

    get_transport().publish("group", b"1")
    assert asyncio.run(publish_and_look()) == before + 2
    assert get_queue().snapshot().counters.get("published", 0) == before + 2


def test_any_client_leads_both_ways_to_its_server(default_server: Server, settings: Any):
    for name, kind in KINDS.items():
        with row(name):
            check_both_ways(settings, partial(kind, port=default_server.port, db=3))
            assert location("default") == f"redis://localhost:{default_server.port}/3"


def test_tls_and_credentials_are_taken_over(tmp_path: Path, settings: Any):
    certificates = Certificates(tmp_path / "certificates")
    with endpoint(TUNNEL, tmp_path / "server", certificates) as tls:
        options = {
            "host": "127.0.0.1",
            "port": tls.port,
            "ssl": True,
            "ssl_ca_certs": str(certificates.authority),
        }
        for name, kind in KINDS.items():
            for who in (
                {"username": USER, "password": PASSWORD},
                {"credential_provider": Provider()},
            ):
                with row(name, *who):
                    check_both_ways(settings, partial(kind, **options, **who))


def test_a_sentinels_client_leads_both_ways_to_the_primary(
    default_server: Server, tmp_path: Path, settings: Any
):
    with sentinel(default_server, tmp_path / "sentinel") as port:
        for name, kind in SENTINELS.items():
            with row(name):
                check_both_ways(
                    settings, lambda kind=kind: kind([("127.0.0.1", port)]).master_for(NAME)
                )


async def test_transports_take_clients_of_valkey_py(default_server: Server, queue_prefix: str):
    transport = RedisTransport(valkey.Valkey(port=default_server.port), queue_prefix)
    twin = AsyncRedisTransport(valkey.asyncio.Valkey(port=default_server.port), queue_prefix)

    transport.publish("group", b"1")
    lease = await twin.claim("worker", 30)

    assert transport.ack(lease) == 0
    transport.close()
    await twin.close()


async def test_what_would_be_lost_on_the_way_is_refused_by_name(settings: Any):
    checked = redis.Redis(ssl=True, ssl_validate_ocsp=True)
    prepared = redis.Redis(redis_connect_func=lambda connection: connection.on_connect())
    old = valkey.Valkey(valkey_connect_func=lambda connection: connection.on_connect())
    for client, translate, named in (
        (checked, to_async_client, "ssl_validate_ocsp, which async connections of redis-py do not"),
        (prepared, to_async_client, "redis_connect_func"),
        (old, to_sync_client, "valkey_connect_func, which sync connections"),
    ):
        with row(named), pytest.raises(InvalidArgument, match=named):
            translate(client)
    for client in (checked, prepared):
        assert to_sync_client(client) is client

    settings.GROUPQUEUE = {"default": {"CONNECTION": lambda: 5}}
    with pytest.raises(ConfigurationError, match=r"must lead to a redis\.Redis client, not int"):
        get_async_transport()
