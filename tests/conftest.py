"""Shared fixtures for Redis servers and clients.

`server` is parametrised over the server kinds, `own_server` is a private server for fault
injection, and `default_server` is the one configured in the test settings.
"""

from __future__ import annotations

import gc
import logging
import os
import random
import shutil
import signal
import sys
import uuid
from collections.abc import AsyncIterator, Generator, Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import pytest_django.fixtures
import redis
import redis.asyncio
from django.db import connections
from django.dispatch import Signal

from groupqueue import conf, registry, signals
from groupqueue.registry import step_warnings
from groupqueue.transport import redaction
from groupqueue.worker import tasks as worker_tasks
from support.servers import (
    ALL,
    DEADLINE_SECONDS,
    EXTERNAL_URL,
    ExternalServer,
    Kind,
    Server,
    available_kinds,
    guardian,
    start_server,
)
from tests import delays, network_guard, speedups, tiers
from tests.log_capture import LogCapture

if not hasattr(pytest_django, "Settings"):  # The oldest supported version has another name for it.
    pytest_django.Settings = pytest_django.fixtures.SettingsWrapper

if not ALL:  # The full run checks the libraries as they are.
    speedups.install()
delays.install()


class Servers:
    """The servers shared by the whole suite, started on first use."""

    def __init__(self, directory: Path, default_url: str) -> None:
        self._directory = directory
        self._default_url = default_url
        self._started: dict[Kind, Server] = {}
        self.default_kind = available_kinds()[0]
        """The kind of server used by the test settings."""
        if EXTERNAL_URL:
            self._started[self.default_kind] = ExternalServer()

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
        while self._started and not EXTERNAL_URL:
            self._started.popitem()[1].stop()


# These run only if their path is given, as they need Windows or the packages of `make clients`.
collect_ignore = ["clients"] if sys.platform == "win32" else ["clients", "windows"]

_servers = pytest.StashKey[Servers]()
# Run these slow suites first, so that the xdist workers finish at about the same time.
RUN_FIRST = (
    "tests/proof/",
    "tests/worker/",
    "tests/demo/",
    "tests/benchmarks/",
    "tests/model/",
    "tests/docs/",
)
MAX_CONSECUTIVE_TESTS = 8


def pytest_configure(config: pytest.Config) -> None:
    """Start the server that is configured in the test settings."""
    from tests import settings

    config.pluginmanager.register(tiers)
    # Background jobs ignore SIGINT, and nohup ignores SIGHUP. Subprocesses would inherit that.
    if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)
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
    """Order the selected tests."""
    if os.environ.get("GROUPQUEUE_TEST_SHUFFLED"):
        items[:] = shuffle(items, config.getoption("randomly_seed"))
        return
    with_long_tests = {item.path for item in items if item.get_closest_marker("long")}
    items.sort(
        key=lambda item: (item.path not in with_long_tests, not item.nodeid.startswith(RUN_FIRST))
    )


def shuffle(items: list[pytest.Item], seed: int) -> list[pytest.Item]:
    """Interleave the files, in short runs of tests that share their module's fixtures."""
    generator = random.Random(seed)
    files: dict[Path, list[pytest.Item]] = {}
    for item in generator.sample(items, len(items)):
        files.setdefault(item.path, []).append(item)
    runs = []
    for remaining in files.values():
        while remaining:
            length = min(generator.randint(1, MAX_CONSECUTIVE_TESTS), len(remaining))
            runs.append([remaining.pop() for _ in range(length)])
    generator.shuffle(runs)
    return [item for run in runs for item in run]


def pytest_collection_finish() -> None:
    """Exclude the collected tests from garbage collection, which makes it much cheaper."""
    gc.freeze()


@pytest.fixture(scope="session")
def servers(pytestconfig: pytest.Config) -> Servers:
    """The shared servers, by kind."""
    return pytestconfig.stash[_servers]


@pytest.fixture(scope="module", autouse=True)
def _isolate_module(servers: Servers) -> None:
    """Clear the Redis data and cached queue state before each test module."""
    servers.flush()
    redaction._passwords.clear()  # Short passwords would be masked in other tests' errors.
    redaction._tokens.clear()
    conf.reset()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Generator[None, None, None]:
    """Fail a test that tried to contact an address that it hadn't set up."""
    yield
    if refusals := network_guard.take_refusals():
        pytest.fail(f"Tried to contact {', '.join(refusals)}; see tests/network_guard.py")


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> LogCapture:
    """The captured log, which refuses reads that race with a background thread."""
    return LogCapture(caplog)


@pytest.fixture(autouse=True)
def _close_leftover_connections() -> None:
    """Start each test without the database connections that earlier tests have opened.

    Worker code checks every open connection, which fails in a test without database access.
    """
    for connection in connections.all(initialized_only=True):
        if not connection.in_atomic_block:
            connection.close()


@pytest.fixture(autouse=True)
def _restore_signal_handlers() -> Iterator[None]:
    """Restore the signal handlers, which a command run by the test may have replaced."""
    previous = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    yield
    for number, handler in previous.items():
        signal.signal(number, handler)


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    """Restore the log level, and disconnect the log receivers of a worker command."""
    logger = logging.getLogger("groupqueue")
    level = logger.level
    yield
    if logger.level != level:
        logger.setLevel(level)
    for value in vars(signals).values():
        if isinstance(value, Signal):
            for (dispatch_uid, _sender), *_ in list(value.receivers):
                if str(dispatch_uid).startswith("groupqueue.logs."):
                    value.disconnect(dispatch_uid=dispatch_uid)


@pytest.fixture(autouse=True)
def _restore_settings_module() -> Iterator[None]:
    """Restore the name of the settings module, which decides where tasks may be imported from."""
    previous = os.environ["DJANGO_SETTINGS_MODULE"]
    yield
    os.environ["DJANGO_SETTINGS_MODULE"] = previous


@pytest.fixture(autouse=True)
def _forget_steps() -> None:
    """Keep the messages of other tests from causing warnings about this test's steps."""
    step_warnings._reset()


@pytest.fixture(autouse=True)
def _forget_once_tasks() -> None:
    """Keep the `once` tasks of other tests and modules from making this test query the outbox."""
    if options := sys.modules.get("groupqueue.tasks.options"):
        options._once_databases.clear()


@pytest.fixture(scope="session", autouse=True)
def _install_tasks() -> None:
    """Let tests run tasks with parts of a worker, whichever tests have run before them."""
    worker_tasks.install()


@pytest.fixture(scope="session", autouse=True)
def _silence_unknown_topics() -> None:
    """Turn off a warning that is logged once per process, and so in whichever test comes first."""
    registry.MAX_WARNED_TOPICS = 0


@pytest.fixture(autouse=True)
def _reset_shop() -> Iterator[None]:
    """Forget the calls of the example tasks, which tests in several packages run."""
    yield
    if shop := sys.modules.get("tests.tasks.shop"):
        shop.calls.clear()
        shop.charge_hooks.clear()


@pytest.fixture(params=available_kinds())
def server(servers: Servers, request: pytest.FixtureRequest) -> Server:
    """A shared server, parametrised by server type. Tests must leave it running."""
    return servers.get(request.param)


@pytest.fixture
def default_server(servers: Servers) -> Server:
    """The shared server configured in the test settings. Tests must leave it running."""
    return servers.get(servers.default_kind)


@pytest.fixture(params=available_kinds())
def own_server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Server]:
    """A private server that the test may pause, kill and restart."""
    server = start_server(request.param, tmp_path / "own-server")
    try:
        yield server
    finally:
        server.kill()  # Redis ignores SIGTERM while it writes its first append-only file.


@pytest.fixture
def redis_client(server: Server) -> Iterator[redis.Redis]:
    """A client for `server`, with an empty database and retries disabled."""
    yield from _client(server)


@pytest.fixture
def default_client(default_server: Server) -> Iterator[redis.Redis]:
    """A client for `default_server`, with an empty database."""
    yield from _client(default_server)


@pytest.fixture
async def async_redis_client(server: Server) -> AsyncIterator[redis.asyncio.Redis]:
    """An async client for `server`, with an empty database and retries disabled."""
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
