"""Fixtures for the security tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
from pytest_django import Settings

from support.servers import Server
from tests.management.conftest import QueueHelper
from tests.tls import Certificates, Endpoint, endpoint, endpoint_kinds
from tests.worker.harness import WorkerHarness


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    """A test CA and a server certificate for localhost."""
    return Certificates(tmp_path_factory.mktemp("certificates") / "ours")


@pytest.fixture(params=endpoint_kinds())
def tls(
    request: pytest.FixtureRequest, tmp_path: Path, certificates: Certificates
) -> Iterator[Endpoint]:
    """A TLS endpoint. Tests run with each kind of endpoint that this machine supports."""
    with endpoint(request.param, tmp_path / "tls", certificates) as tls_endpoint:
        yield tls_endpoint


@pytest.fixture
def harness(default_server: Server, tmp_path: Path, settings: Settings) -> Iterator[WorkerHarness]:
    """A worker harness with its own queue on the shared server."""
    harness = WorkerHarness(default_server.url, tmp_path, settings)
    try:
        yield harness
    finally:
        harness.close()


@pytest.fixture
def helper(default_client: redis.Redis) -> QueueHelper:
    """A `QueueHelper` for the default queue, which starts out empty."""
    return QueueHelper(default_client)
