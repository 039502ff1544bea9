"""Where does a test of the worker get its stage?"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.test import override_settings
from pytest_django import Settings

from tests.conftest import Servers
from tests.servers import Server, start_server
from tests.worker.harness import WorkerHarness


@pytest.fixture
def harness(default_server: Server, tmp_path: Path, settings: Settings) -> Iterator[WorkerHarness]:
    """A queue on the shared server, for workers of this test alone."""
    yield from _stage(default_server, tmp_path, settings)


@pytest.fixture(scope="module")
def lasting_stage(
    servers: Servers, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[WorkerHarness]:
    """A queue on the shared server, for one worker that serves all tests of a module.

    They publish to a `group` of their own each.
    """
    server = servers.get(servers.default_kind)
    with contextlib.ExitStack() as settings:
        yield from _stage(server, tmp_path_factory.mktemp("harness"), _LastingSettings(settings))


class _LastingSettings:
    """What the fixture `settings` is to one test."""

    def __init__(self, kept: contextlib.ExitStack) -> None:
        vars(self)["_kept"] = kept

    def __setattr__(self, name: str, value: object) -> None:
        self._kept.enter_context(override_settings(**{name: value}))


@pytest.fixture
def group() -> str:
    """A group that no other test uses."""
    return f"group-{uuid.uuid4().hex[:8]}"


@pytest.fixture
def own_stage(own_server: Server, tmp_path: Path, settings: Settings) -> Iterator[WorkerHarness]:
    """A queue on a server that this test may hurt, of each kind in turn."""
    yield from _stage(own_server, tmp_path, settings)


@pytest.fixture
def valkey(tmp_path: Path) -> Iterator[Server]:
    """A server for one test alone, where it does not matter of which kind."""
    server = start_server("valkey", tmp_path / "valkey")
    try:
        yield server
    finally:
        server.stop()


@pytest.fixture
def valkey_stage(valkey: Server, tmp_path: Path, settings: Settings) -> Iterator[WorkerHarness]:
    """A queue on a server that this test may hurt."""
    yield from _stage(valkey, tmp_path, settings)


def _stage(server: Server, directory: Path, settings: Any) -> Iterator[WorkerHarness]:
    harness = WorkerHarness(server.url, directory, settings)
    try:
        yield harness
    finally:
        harness.close()
