"""Tests for admin pages when a queue can't be read."""

from __future__ import annotations

import _socket
import contextlib
import math
import select
import socket
import threading
from pathlib import Path

import pytest
import redis
from django.test import Client

from groupqueue.transport.redis import RedisTransport
from support.servers import Server, free_port
from tests.admin.conftest import Configure, get_page

pytestmark = pytest.mark.django_db


@pytest.mark.failure_mode(row=37)
def test_outage_notice_hides_password(
    viewer: Client, configure: Configure, page_url: str, live_url: str
) -> None:
    port = free_port()
    url = f"redis://someone:the-password@127.0.0.1:{port}/3"
    configure({"default": {"CONNECTION": url}})

    page = get_page(viewer, page_url)

    assert f"redis://127.0.0.1:{port}/3" in page.html
    assert "Redis is not available" in page.html
    assert "the-password" not in page.html
    assert page.tables == {}
    # refresh.js marks the page as stale when it receives this status code.
    live = viewer.get(live_url)
    assert live.status_code == 503
    assert f"redis://127.0.0.1:{port}/3" in live.content.decode()


@pytest.mark.failure_mode(row=37)
def test_unresponsive_server_times_out(
    viewer: Client, configure: Configure, own_server: Server, page_url: str
) -> None:
    configure({"default": {"CONNECTION": own_server.url}})
    own_server.pause()
    try:
        page = get_page(viewer, page_url)
    finally:
        own_server.resume()

    assert own_server.url in page.html
    assert "Redis is not available" in page.html


class BlackHole:
    """A socket that never responds, like a host behind a firewall that drops packets."""

    def __init__(self, *, connects: bool) -> None:
        self._listener = socket.create_server(("127.0.0.1", free_port()), backlog=0)
        self.url = f"redis://127.0.0.1:{self._listener.getsockname()[1]}/0"
        self._waiting: list[socket.socket] = []
        if not connects:
            # Fill the listen backlog so that further connection attempts hang.
            while self._try_connect():
                pass

    def close(self) -> None:
        for sock in (*self._waiting, self._listener):
            sock.close()

    def _try_connect(self) -> bool:
        self._waiting.append(socket.socket())
        self._waiting[-1].setblocking(False)
        with contextlib.suppress(BlockingIOError):
            self._waiting[-1].connect(self._listener.getsockname())
        return bool(select.select([], [self._waiting[-1]], [], 0.2)[1])


@pytest.mark.long
@pytest.mark.parametrize("connects", [True, False])
@pytest.mark.failure_mode(row=37)
def test_redis_timeouts_for_one_page_add_up_to_less_than_two_seconds(
    viewer: Client,
    configure: Configure,
    page_url: str,
    live_url: str,
    monkeypatch: pytest.MonkeyPatch,
    *,
    connects: bool,
) -> None:
    hole = BlackHole(connects=connects)
    configure({"default": {"CONNECTION": hole.url}})
    timeouts: list[float] = []

    def settimeout(sock: socket.socket, seconds: float | None) -> None:
        if threading.current_thread().name != "groupqueue-node-probe":  # Runs in the background.
            timeouts.append(math.inf if seconds is None else seconds)
        _socket.socket.settimeout(sock, seconds)

    monkeypatch.setattr(socket.socket, "settimeout", settimeout)
    try:
        page = get_page(viewer, page_url)
        assert 0 < sum(timeouts) < 2
        timeouts.clear()
        live = viewer.get(live_url)
        assert 0 < sum(timeouts) < 2
    finally:
        hole.close()

    assert "Redis is not available" in page.html
    assert live.status_code == 503


def test_embedded_server_failure_shows_notice(
    viewer: Client, configure: Configure, tmp_path: Path, page_url: str
) -> None:
    (tmp_path / "file").write_text("no directory")
    url = f"embedded://{tmp_path}/file"
    configure({"default": {"CONNECTION": url}})

    assert url in get_page(viewer, page_url).html


def test_page_shows_a_notice_if_a_redis_key_has_the_wrong_type(
    viewer: Client, shard: RedisTransport, default_client: redis.Redis, page_url: str
) -> None:
    default_client.set(f"{shard.prefix}:ready:2", "not a sorted set")

    page = get_page(viewer, page_url)

    assert "wrong type" in page.html
    assert page.tables == {}


def test_unimportable_connection_shows_notice(
    viewer: Client, configure: Configure, page_url: str
) -> None:
    configure({"default": {"CONNECTION": "no.such.module.client"}})

    assert "cannot be imported" in get_page(viewer, page_url).html


def test_invalid_setting_shows_notice(
    viewer: Client, configure: Configure, page_url: str, live_url: str
) -> None:
    configure({"default": {"CONNECTION": "redis://localhost", "COLOUR": "blue"}})

    assert "COLOUR" in get_page(viewer, page_url).html
    assert viewer.get(live_url).status_code == 404
