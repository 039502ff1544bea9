"""Fixtures for worker tests."""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.test import override_settings
from pytest_django import Settings

from support.servers import Server, start_server
from tests.conftest import Servers
from tests.docs.project import Project
from tests.worker.developer_site import Site
from tests.worker.harness import WorkerHarness


@pytest.fixture
def harness(default_server: Server, tmp_path: Path, settings: Settings) -> Iterator[WorkerHarness]:
    """A harness with its own queue on the shared server."""
    yield from _create_harness(default_server, tmp_path, settings)


@pytest.fixture(scope="module")
def shared_harness(
    servers: Servers, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[WorkerHarness]:
    """A harness shared by all tests in a module. Each test publishes to its own `group`."""
    server = servers.get(servers.default_kind)
    with contextlib.ExitStack() as settings:
        yield from _create_harness(
            server, tmp_path_factory.mktemp("harness"), _ModuleSettings(settings)
        )


class _ModuleSettings:
    """A module-scoped equivalent of the `settings` fixture."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        vars(self)["_stack"] = stack

    def __setattr__(self, name: str, value: object) -> None:
        self._stack.enter_context(override_settings(**{name: value}))


@pytest.fixture
def group() -> str:
    """A group that no other test uses."""
    return f"group-{uuid.uuid4().hex[:8]}"


@pytest.fixture
def own_harness(own_server: Server, tmp_path: Path, settings: Settings) -> Iterator[WorkerHarness]:
    """A harness on a disposable server, parametrized by server type."""
    yield from _create_harness(own_server, tmp_path, settings)


@pytest.fixture
def valkey(tmp_path: Path) -> Iterator[Server]:
    """A disposable server, for tests that don't depend on the server type."""
    server = start_server("valkey", tmp_path / "valkey")
    try:
        yield server
    finally:
        server.stop()


@pytest.fixture
def valkey_harness(valkey: Server, tmp_path: Path, settings: Settings) -> Iterator[WorkerHarness]:
    """A harness on a disposable Valkey server."""
    yield from _create_harness(valkey, tmp_path, settings)


@pytest.fixture
def project(tmp_path: Path) -> Project:
    """An empty directory for a project."""
    return Project(tmp_path)


@pytest.fixture
def site(project: Project, default_server: Server) -> Iterator[Site]:
    """A project to create, with its own queues on the shared server."""
    site = Site(project, default_server.url)
    yield site
    site.close()


def _create_harness(server: Server, directory: Path, settings: Any) -> Iterator[WorkerHarness]:
    harness = WorkerHarness(server.url, directory, settings)
    try:
        yield harness
    finally:
        harness.close()
