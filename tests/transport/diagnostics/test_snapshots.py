"""Tests for the warning about snapshots without an append-only file."""

from __future__ import annotations

import re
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


@pytest.mark.parametrize("is_durable", [True, False], ids=["W104", "W101"])
def test_advised_command_keeps_the_data_through_a_restart(
    settings: Any, tmp_path: Path, *, is_durable: bool
) -> None:
    kind, directory = available_kinds()[0], tmp_path / "primary"
    server = start_server(kind, directory, extra_args=["--appendonly", "no", "--save", "3600 1"])
    options = {"CONNECTION": server.url, "OUTBOX": is_durable, "DURABLE": is_durable}
    settings.GROUPQUEUE = {"default": options}
    try:
        [finding] = preflight.check_queue("default")
        [command] = re.findall(r"CONFIG SET [\w ]+", finding.hint)
        fields = re.findall(r"aof_\w+", finding.hint)
        with redis.Redis.from_url(server.url) as client:
            client.set("halted", 10)
            client.save()
            client.execute_command(*command.split())
            wait_until(lambda: not any(map(client.info().__getitem__, fields)), "the rewrite")
    finally:
        server.kill()

    server = start_server(kind, directory)  # Its configuration has appendonly.
    try:
        with redis.Redis.from_url(server.url) as client:
            assert client.get("halted") == b"10"
    finally:
        server.kill()
