"""Shard and server fixtures for the transport tests.

`shard` uses the sync transport on one real server. Under `make test-all` it covers both transports
on every real server and on fakeredis. `real_shard` omits fakeredis, and `sync_shard` also omits the
async transport. `proxied_shard` always covers both transports, since I/O is where they differ; its
proxy records commands and injects faults.

`spare_server` is a per-module server that tests may reconfigure or break. Do that through
`raw_client`, which restores the configuration afterwards.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest
import redis

from support.proxy import Proxy
from support.servers import ALL, Server, available_kinds, start_server
from tests.conftest import Servers
from tests.transport.shards import (
    ONE_HOUR,
    Shard,
    load_scripts,
    open_client,
    open_fake_shard,
    open_transport,
)

MODES = ("sync", "async")
SYNC = [f"sync-{kind}" for kind in available_kinds()]
REAL = [*SYNC, *(f"async-{kind}" for kind in available_kinds())] if ALL else SYNC
FAKE = [f"{mode}-fakeredis" for mode in MODES] if ALL else []
# Options that tests may change, with their initial values.
DEFAULT_CONFIG = {
    "maxmemory": "0",
    "maxmemory-policy": "noeviction",
    "appendonly": "yes",
    "requirepass": "",
    "busy-reply-threshold": "5000",
}


@pytest.fixture(params=REAL + FAKE)
async def shard(
    request: pytest.FixtureRequest, servers: Servers, queue_prefix: str
) -> AsyncIterator[Shard]:
    """A shard for each combination of server and transport."""
    async with _open_shard(request.param, servers, queue_prefix) as shard:
        yield shard


@pytest.fixture(params=SYNC)
async def sync_shard(
    request: pytest.FixtureRequest, servers: Servers, queue_prefix: str
) -> AsyncIterator[Shard]:
    """A shard on each real server, for tests that only concern the Lua scripts."""
    async with _open_shard(request.param, servers, queue_prefix) as shard:
        yield shard


@pytest.fixture(params=REAL)
async def real_shard(
    request: pytest.FixtureRequest, servers: Servers, queue_prefix: str
) -> AsyncIterator[Shard]:
    """Like `shard`, but without fakeredis."""
    async with _open_shard(request.param, servers, queue_prefix) as shard:
        yield shard


@pytest.fixture
def proxy(server: Server) -> Iterator[Proxy]:
    """A proxy in front of the shared server."""
    with Proxy(server.port) as proxy:
        yield proxy


@pytest.fixture
def instant_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the transport retry four times without delay, however slow the machine is."""
    monkeypatch.setattr("groupqueue.transport.base.RETRY_DELAYS_SECONDS", (0.0,) * 4)
    monkeypatch.setattr("groupqueue.transport.base.RETRY_WINDOW_SECONDS", ONE_HOUR)


@pytest.fixture
def long_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow `wait_for_wakeup()` to block for up to an hour."""
    monkeypatch.setattr("groupqueue.transport.base.MAX_WAIT_SECONDS", ONE_HOUR)
    monkeypatch.setattr(
        "groupqueue.transport.driver.client_cloning.SOCKET_TIMEOUT_SECONDS", 2 * ONE_HOUR
    )


@pytest.fixture(params=MODES)
async def proxied_shard(
    request: pytest.FixtureRequest,
    server: Server,
    proxy: Proxy,
    queue_prefix: str,
    instant_retries: None,
) -> AsyncIterator[Shard]:
    """A shard behind `proxy`, already connected and with the scripts loaded."""
    with open_client(server.url) as raw_client:
        load_scripts(raw_client)
        async with open_transport(request.param, proxy.url, queue_prefix) as transport:
            shard = Shard(transport, raw_client, queue_prefix)
            await transport.wait_for_wakeup(0.001)
            proxy.commands.clear()
            yield shard


@pytest.fixture(scope="module", params=available_kinds())
def spare_server(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Server]:
    """A dedicated server for one test module."""
    server = start_server(request.param, tmp_path_factory.mktemp("spare"))
    try:
        yield server
    finally:
        server.kill()  # Redis ignores SIGTERM while it writes its first append-only file.


@pytest.fixture
def raw_client(spare_server: Server) -> Iterator[redis.Redis]:
    """An unrestricted client for `spare_server`, starting with an empty database."""
    with open_client(spare_server.url) as raw_client:
        yield raw_client
        raw_client.config_set(*(word for option in DEFAULT_CONFIG.items() for word in option))
        raw_client.replicaof("NO", "ONE")
        raw_client.acl_deluser("app")


@pytest.fixture
async def spare_shard(
    spare_server: Server, raw_client: redis.Redis, queue_prefix: str
) -> AsyncIterator[Shard]:
    """A shard on `spare_server`."""
    async with open_transport("sync", spare_server.url, queue_prefix) as transport:
        yield Shard(transport, raw_client, queue_prefix)


@asynccontextmanager
async def _open_shard(name: str, servers: Servers, prefix: str) -> AsyncIterator[Shard]:
    mode, _, kind = name.partition("-")
    if kind == "fakeredis":
        async with open_fake_shard(mode, prefix) as fake:
            yield fake
        return
    url = servers.get(kind).url
    with open_client(url) as raw_client:
        async with open_transport(mode, url, prefix) as transport:
            if mode == "sync":
                transport.may_block = True
            yield Shard(transport, raw_client, prefix)
