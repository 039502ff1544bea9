"""Tests for `doctor` on a server that rejects writes because it can't save (MISCONF)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis

from groupqueue import get_queue
from support.clusters import HOST, running_cluster
from support.servers import Server, available_kinds, start_server, wait_until
from tests.management.conftest import run_cli
from tests.markdown import DOCS, blocks

pytestmark = pytest.mark.slow


@pytest.fixture(params=available_kinds())
def own_server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Server]:
    server = start_server(request.param, tmp_path)
    try:
        yield server
    finally:
        server.kill()


@contextmanager
def failing_saves(server: Server) -> Iterator[None]:
    (server.directory / "dump.rdb").mkdir()  # A snapshot can't replace a directory.
    with redis.Redis.from_url(server.url) as client:
        client.config_set("save", "3600 1")
        client.bgsave()
        wait_until(lambda: client.info()["rdb_last_bgsave_status"] == "err", "the failed save")
        try:
            yield
        finally:
            client.config_set("save", "")


def get_errors(report: dict[str, Any]) -> list[dict[str, str]]:
    return [finding for finding in report["server"] if finding["level"] == "error"]


@pytest.mark.usefixtures("default_client")
@pytest.mark.parametrize("denied", ["", "-info", "-ping", "-info -ping"])
def test_cause_is_reported_once_beside_other_problems(
    own_server: Server, settings: Any, denied: str
) -> None:
    [rule] = blocks((DOCS / "operations/security.md").read_text(), "text")
    with redis.Redis.from_url(own_server.url) as client:
        client.execute_command(*rule.text.split(), *denied.split())
    url = own_server.url.replace("//", "//groupqueue:password@")
    settings.GROUPQUEUE = settings.GROUPQUEUE | {"mail": {"CONNECTION": url, "SHARDS": 3}}
    get_queue("mail").stop()
    assert run_cli("doctor").code == 0

    with failing_saves(own_server):
        result = run_cli("doctor", "--json")

    assert result.code == 4, result.stdout
    default, mail = result.document["queues"]
    assert default["server"] == []
    [error] = get_errors(mail)
    assert error["id"] == "unavailable"
    assert "MISCONF" in error["text"]
    assert "stopped" in [finding["id"] for finding in mail["server"]]
    assert (mail["complete"], mail["trouble"]) == (True, "")
    assert run_cli("doctor").code == 0


def test_server_that_still_accepts_writes_passes(own_server: Server, settings: Any) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": own_server.url}}
    with redis.Redis.from_url(own_server.url) as client:
        client.config_set("stop-writes-on-bgsave-error", "no")

    with failing_saves(own_server):
        assert run_cli("doctor").code == 0


@pytest.mark.long
def test_one_node_of_a_cluster_is_named(tmp_path: Path, settings: Any) -> None:
    with running_cluster(available_kinds()[0], tmp_path, primaries=2) as cluster:
        first, second = cluster.nodes
        url = f"redis+cluster://{HOST}:{first.port}"
        settings.GROUPQUEUE = {"default": {"CONNECTION": url, "SHARDS": 6}}
        assert run_cli("doctor").code == 0  # The first use stores the layout of the shards.

        with failing_saves(second):
            result = run_cli("doctor", "--json")

    assert result.code == 4, result.stdout
    [error] = get_errors(result.document["queues"][0])
    assert f"{HOST}:{second.port}" in error["text"]
    assert "MISCONF" in error["text"]
