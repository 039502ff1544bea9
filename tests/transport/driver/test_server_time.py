"""Tests for measuring the time that calls take on the server."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing

import pytest
import redis

from groupqueue.transport.driver.client_cloning import clone_client
from groupqueue.transport.driver.single_node_client import Node, measure_server_time
from support.proxy import Proxy
from support.servers import Server

WORK = ("EVAL", "for _ = 1, 100000 do end return 7", "0")


def connect(url: str) -> Node:
    return Node(clone_client(redis.Redis.from_url(url), fail_fast=False))


@pytest.fixture
def node(default_server: Server) -> Iterator[Node]:
    with closing(connect(default_server.url)) as node:
        yield node


def test_calls_are_added_up_until_the_block_ends(node: Node) -> None:
    with measure_server_time() as busy_us:
        assert node.execute(WORK) == 7
        first_us = busy_us.total()
        node.execute(WORK)
        total_us = busy_us.total()
    node.execute(WORK)

    assert 0 < first_us < total_us == busy_us.total()


def test_failed_call_raises_its_error_and_counts(node: Node) -> None:
    script = "for _ = 1, 100000 do end return redis.error_reply('NOSCRIPT none')"

    with measure_server_time() as busy_us, pytest.raises(redis.exceptions.NoScriptError):
        node.execute(("EVAL", script, "0"))

    assert busy_us.total() > 0


def test_servers_are_counted_separately(node: Node, own_server: Server) -> None:
    other = connect(own_server.url)

    with closing(other), measure_server_time() as busy_us:
        node.execute(WORK)
        other.execute(WORK)

    assert len(busy_us) == 2


def test_network_delay_is_not_counted(default_server: Server) -> None:
    delay_seconds = 0.02
    with Proxy(default_server.port, raw=True) as proxy:
        proxy.delay(delay_seconds)
        node = connect(f"redis://127.0.0.1:{proxy.port}")
        with closing(node), measure_server_time() as busy_us:
            started = time.monotonic()
            node.execute(WORK)
            elapsed_seconds = time.monotonic() - started

    assert 0 < busy_us.total() / 1e6 <= elapsed_seconds - 2 * delay_seconds


def test_measured_calls_reuse_their_connection(node: Node) -> None:
    with measure_server_time():
        client_ids = {node.execute(("CLIENT", "ID")) for _ in range(3)}

    assert len(client_ids) == 1
