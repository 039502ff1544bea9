"""On which servers, through which executor does a test meet a shard?

`shard` is the sync executor on one real server; in `make test-all` it is both executors on each
real server, and on fakeredis. `real_shard` leaves fakeredis out, `sync_shard` the async executor as
well. What differs between the executors is how they talk to a server: `proxied_shard`, with a proxy
on the way that sees every command and can hurt the connection, is both of them every time.

`spare_server` is a server for one module, whose tests configure and hurt it; `inside` is a client
to do so with, after which the server is as before.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest
import redis

from tests.conftest import Servers
from tests.servers import ALL, Server, available_kinds, start_server
from tests.transport.proxy import Proxy
from tests.transport.shards import (
    ONE_HOUR,
    Shard,
    load_scripts,
    open_client,
    open_transport,
    reach_fake,
)

MODES = ("sync", "async")
SYNC = [f"sync-{kind}" for kind in available_kinds()]
REAL = [*SYNC, *(f"async-{kind}" for kind in available_kinds())] if ALL else SYNC
FAKE = [f"{mode}-fakeredis" for mode in MODES] if ALL else []
# What tests may change, as a server is started.
AS_STARTED = {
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
    """A shard on each kind of server, reached through each executor."""
    async with _opened(request.param, servers, queue_prefix) as shard:
        yield shard


@pytest.fixture(params=SYNC)
async def sync_shard(
    request: pytest.FixtureRequest, servers: Servers, queue_prefix: str
) -> AsyncIterator[Shard]:
    """A shard on each kind of real server, for what is the scripts' doing alone."""
    async with _opened(request.param, servers, queue_prefix) as shard:
        yield shard


@pytest.fixture(params=REAL)
async def real_shard(
    request: pytest.FixtureRequest, servers: Servers, queue_prefix: str
) -> AsyncIterator[Shard]:
    """The same on real servers only."""
    async with _opened(request.param, servers, queue_prefix) as shard:
        yield shard


@pytest.fixture
def proxy(server: Server) -> Iterator[Proxy]:
    """A proxy before a shared server."""
    with Proxy(server.port) as proxy:
        yield proxy


@pytest.fixture
def instant_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have lost calls repeated at once, and as often on a slow machine as on a fast one."""
    monkeypatch.setattr("groupqueue.transport.base.RETRY_DELAYS_SECONDS", (0.0,) * 4)
    monkeypatch.setattr("groupqueue.transport.base.RETRY_WINDOW_SECONDS", ONE_HOUR)


@pytest.fixture
def long_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a wait for a hint take as long as it is asked to."""
    monkeypatch.setattr("groupqueue.transport.base.MAX_WAIT_SECONDS", ONE_HOUR)
    monkeypatch.setattr("groupqueue.transport.driver.clients.SOCKET_TIMEOUT_SECONDS", 2 * ONE_HOUR)


@pytest.fixture(params=MODES)
async def proxied_shard(
    request: pytest.FixtureRequest,
    server: Server,
    proxy: Proxy,
    queue_prefix: str,
    instant_retries: None,
) -> AsyncIterator[Shard]:
    """A shard behind `proxy`; the server knows the scripts, and the connection is made."""
    with open_client(server.url) as raw_client:
        load_scripts(raw_client)
        async with open_transport(request.param, proxy.url, queue_prefix) as transport:
            shard = Shard(transport, raw_client, queue_prefix)
            await transport.wait_for_hint(0.001)
            proxy.commands.clear()
            yield shard


@pytest.fixture(scope="module", params=available_kinds())
def spare_server(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Server]:
    """A server for the tests of one module, which put it right afterwards."""
    server = start_server(request.param, tmp_path_factory.mktemp("spare"))
    try:
        yield server
    finally:
        server.kill()  # Redis ignores SIGTERM while it writes its first append-only file.


@pytest.fixture
def raw_client(spare_server: Server) -> Iterator[redis.Redis]:
    """A client of `spare_server`, emptied, which is allowed everything."""
    with open_client(spare_server.url) as raw_client:
        yield raw_client
        raw_client.config_set(*(word for option in AS_STARTED.items() for word in option))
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
async def _opened(name: str, servers: Servers, prefix: str) -> AsyncIterator[Shard]:
    mode, _, kind = name.partition("-")
    if kind == "fakeredis":
        async with reach_fake(mode, prefix) as fake:
            yield fake
        return
    url = servers.get(kind).url
    with open_client(url) as raw_client:
        async with open_transport(mode, url, prefix) as transport:
            yield Shard(transport, raw_client, prefix)
