"""Which servers and clients may a test ask for?

`server` is each kind of server in turn, `own_server` one to hurt,
`default_server` the one that the settings name.
"""

from __future__ import annotations

import shutil
import signal
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import redis
import redis.asyncio

from groupqueue import conf
from tests.servers import (
    ALL,
    DEADLINE_SECONDS,
    Kind,
    Server,
    available_kinds,
    guardian,
    start_server,
)


class Servers:
    """The servers that the whole suite shares, each started when first asked for."""

    def __init__(self, directory: Path, default_url: str) -> None:
        self._directory = directory
        self._default_url = default_url
        self._started: dict[Kind, Server] = {}
        self.default_kind = available_kinds()[0]
        """That of the server which the settings name."""

    def get(self, kind: Kind) -> Server:
        """Return the shared server of this kind."""
        if kind not in self._started:
            port = urlsplit(self._default_url).port if kind == self.default_kind else None
            self._started[kind] = start_server(kind, self._directory / kind, port=port)
        return self._started[kind]

    def flush(self) -> None:
        """Delete all data from the running servers."""
        for server in self._started.values():
            with redis.Redis.from_url(server.url, socket_timeout=DEADLINE_SECONDS) as client:
                client.flushall()

    def stop(self) -> None:
        """End them all."""
        while self._started:
            self._started.popitem()[1].stop()


_servers = pytest.StashKey[Servers]()
# Of few and slow tests: last, they would leave all but one process idle.
SLOW = ("tests/proof/", "tests/worker/", "tests/demo/", "tests/benchmarks/", "tests/model/")


def pytest_configure(config: pytest.Config) -> None:
    """Start the server that the settings name: any test may use Django's API."""
    from tests import settings

    # Jobs in a shell's background ignore Ctrl-C, and so does all that they start.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    settings.DIRECTORY.mkdir(mode=0o700, parents=True, exist_ok=True)
    servers = config.stash[_servers] = Servers(settings.DIRECTORY, settings.SERVER_URL)

    def clean_up() -> None:
        servers.stop()
        guardian.stop()
        shutil.rmtree(settings.DIRECTORY, ignore_errors=True)

    config.add_cleanup(clean_up)
    if not config.option.collectonly:
        servers.get(servers.default_kind)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out what is marked unless it is asked for; begin with what takes a while."""
    asked_for = config.option.markexpr
    unwanted = [name for name in ("long", "browser") if name not in asked_for]
    if ALL and "long" in unwanted:
        unwanted.remove("long")
    left_out = {item for item in items if any(map(item.get_closest_marker, unwanted))}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]
    with_long_tests = {item.path for item in items if item.get_closest_marker("long")}
    items.sort(
        key=lambda item: (item.path not in with_long_tests, not item.nodeid.startswith(SLOW))
    )


@pytest.fixture(scope="session")
def servers(pytestconfig: pytest.Config) -> Servers:
    """The shared servers, by kind."""
    return pytestconfig.stash[_servers]


@pytest.fixture(scope="module", autouse=True)
def _isolate_module(servers: Servers) -> None:
    """Start each module without the data or cached queue state of earlier ones."""
    servers.flush()
    conf.reset()


@pytest.fixture(autouse=True)
def _restore_signal_handlers() -> Iterator[None]:
    """Remove the handlers that a command run inside the test process has installed."""
    previous = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    yield
    for number, handler in previous.items():
        signal.signal(number, handler)


@pytest.fixture(params=available_kinds())
def server(servers: Servers, request: pytest.FixtureRequest) -> Server:
    """Each kind of server that this machine has; shared, so leave it running."""
    return servers.get(request.param)


@pytest.fixture
def default_server(servers: Servers) -> Server:
    """The server that the settings name; shared, so leave it running."""
    return servers.get(servers.default_kind)


@pytest.fixture(params=available_kinds())
def own_server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Server]:
    """A server for one test alone, which may pause, kill and restart it."""
    server = start_server(request.param, tmp_path / "own-server")
    try:
        yield server
    finally:
        server.kill()  # Redis ignores SIGTERM while it writes its first append-only file.


@pytest.fixture
def redis_client(server: Server) -> Iterator[redis.Redis]:
    """A client of `server`, emptied, which never repeats a command."""
    yield from _client(server)


@pytest.fixture
def default_client(default_server: Server) -> Iterator[redis.Redis]:
    """A client of `default_server`, emptied."""
    yield from _client(default_server)


@pytest.fixture
async def async_redis_client(server: Server) -> AsyncIterator[redis.asyncio.Redis]:
    """An async client of `server`, emptied, which never repeats a command."""
    client = redis.asyncio.Redis.from_url(server.url, retry=None)
    try:
        await client.flushdb()
        yield client
    finally:
        await client.aclose()


@pytest.fixture
def queue_prefix() -> str:
    """A key prefix that no other test uses."""
    return f"gq:{{test-{uuid.uuid4().hex[:12]}:0}}"


def _client(server: Server) -> Iterator[redis.Redis]:
    client = redis.Redis.from_url(server.url, retry=None, socket_timeout=DEADLINE_SECONDS)
    try:
        client.flushdb()
        yield client
        client.flushdb()  # The test may have corrupted keys on purpose.
    finally:
        client.close()
