"""Tests for the warning about snapshots without an append-only file."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
from django.core.checks import run_checks

from groupqueue.transport.diagnostics import doctor, preflight
from support.servers import Server, available_kinds, start_server, wait_until
from tests.management.conftest import run_cli


@pytest.fixture
def server(settings: Any, tmp_path: Path) -> Iterator[Server]:
    """A server with the default persistence, which holds a durable queue."""
    server = start_server(available_kinds()[0], tmp_path / "primary")
    settings.GROUPQUEUE = {"default": {"CONNECTION": server.url, "OUTBOX": True, "DURABLE": True}}
    yield server
    server.kill()


@pytest.fixture
def client(server: Server) -> Iterator[redis.Redis]:
    with redis.Redis.from_url(server.url) as client:
        client.config_set("appendonly", "no", "save", "3600 1")
        yield client


def get_ids() -> list[str]:
    return [finding.id for finding in doctor.check_queue("default")]


def test_snapshots_are_reported_until_the_append_only_file_is_enabled(
    client: redis.Redis,
) -> None:
    messages = run_checks(tags=["groupqueue"], include_deployment_checks=True)
    assert [message.id for message in messages] == ["groupqueue.W104"]
    assert get_ids() == ["snapshots-only"]

    client.config_set("appendonly", "yes")
    assert get_ids() == []


@pytest.mark.django_db
def test_doctor_shows_a_notice_unless_the_check_is_silenced(
    client: redis.Redis, settings: Any
) -> None:
    result = run_cli("doctor", "--fail-level=warning")
    assert (result.code, "[snapshots-only]" in result.stdout) == (0, True)

    settings.SILENCED_SYSTEM_CHECKS = ["groupqueue.W104"]
    assert "no problems" in run_cli("doctor").stdout


def test_saved_snapshot_is_reported_if_config_is_denied(client: redis.Redis) -> None:
    client.execute_command("ACL", "SETUSER", "default", "-config")
    assert get_ids() == []

    client.save()
    assert get_ids() == ["snapshots-only"]


@pytest.mark.parametrize("obstacle", ["plain queue", "replica"])
def test_disabling_snapshots_is_only_suggested_if_nothing_depends_on_them(
    settings: Any, server: Server, client: redis.Redis, tmp_path: Path, obstacle: str
) -> None:
    def is_suggested() -> bool:
        [finding] = preflight.check_queue("default")
        return 'save ""' in finding.hint

    assert is_suggested()

    if obstacle == "plain queue":
        settings.GROUPQUEUE = {**settings.GROUPQUEUE, "mail": {"CONNECTION": server.url}}
        assert not is_suggested()
        return
    replica = start_server(server.kind, tmp_path / "replica")
    try:
        with redis.Redis.from_url(replica.url) as replica_client:
            replica_client.replicaof("127.0.0.1", str(server.port))
        wait_until(lambda: client.info()["connected_slaves"], "the replica")
        assert not is_suggested()
    finally:
        replica.kill()
