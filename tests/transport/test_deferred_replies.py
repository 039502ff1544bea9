"""Tests for `RedisTransport.begin()`, which sends a call and reads its reply later."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import fakeredis
import pytest
import redis

from groupqueue.core import calls
from groupqueue.exceptions import ServerUnavailable, WrongKeyType
from groupqueue.transport.embedded.autostart_connections import embedded_client
from groupqueue.transport.redis import RedisTransport
from support.proxy import Proxy
from support.servers import Server, free_port, wait_until
from tests.transport.shards import ONE_HOUR


@pytest.fixture
def transport(server: Server, queue_prefix: str) -> Iterator[RedisTransport]:
    """A transport for the shared server, with the script already loaded."""
    transport = RedisTransport(redis.Redis.from_url(server.url), queue_prefix)
    begin(transport)()
    yield transport
    transport.close()


def begin(transport: RedisTransport, want: int = 1) -> Callable[[], list[str]]:
    """Send a fetch request and return a function that reads the claimed groups from the reply."""
    call = calls.worker.fetch(transport.prefix, "worker", [], want, visibility_ms=3_600_000)
    get_reply = transport.begin(call)
    return lambda: [lease.group for lease in get_reply().leases]


def claimable(transport: RedisTransport) -> list[str]:
    """Claim groups with a regular blocking call and return their names."""
    result = transport.fetch("another", [], 5, visibility=ONE_HOUR)
    return [lease.group for lease in result.leases]


def test_deferred_call_runs_on_server_before_its_reply_is_read(transport: RedisTransport):
    for group in ("a", "b", "c"):
        transport.publish(group, b"1")

    pending = [begin(transport) for _ in range(3)]

    # An intervening call uses a separate connection.
    assert claimable(transport) == []
    # Replies can be read in any order.
    assert sorted(get_reply() for get_reply in reversed(pending)) == [["a"], ["b"], ["c"]]


def test_unread_reply_does_not_affect_later_calls(transport: RedisTransport):
    transport.publish("a", b"1")
    begin(transport)

    for group in ("b", "c"):
        transport.publish(group, b"1")
    assert claimable(transport) == ["b", "c"]


def test_leases_can_be_decoded_later(transport: RedisTransport):
    transport.publish("a", b"body", priority=3)
    call = calls.worker.fetch(
        transport.prefix, "worker", [], 1, visibility_ms=60_000, decode_leases=False
    )

    result = transport.begin(call)()

    assert result.leases == []
    [row] = result.rows
    lease = calls.worker.decode_lease(row)
    assert (lease.group, lease.payload, lease.priority) == ("a", b"body", 3)
    assert calls.worker.decode_token(row) == lease.token


def test_unknown_script_falls_back_to_eval(transport: RedisTransport):
    transport.publish("a", b"1")
    transport.client.script_flush()

    assert begin(transport)() == ["a"]


def test_errors_are_raised_when_reply_is_read(transport: RedisTransport, tmp_path: Path):
    transport.client.set(f"{transport.prefix}:holders", "a string")
    get_reply = begin(transport)
    with pytest.raises(WrongKeyType):
        get_reply()

    (tmp_path / "file").touch()
    for client in (
        redis.Redis(port=free_port()),
        embedded_client(tmp_path / "file" / "impossible-directory"),
    ):
        get_reply = begin(RedisTransport(client, "gq:{default:0}"))
        with pytest.raises(ServerUnavailable):
            get_reply()


def test_connection_is_reused_after_server_restart(spare_server: Server, queue_prefix: str):
    transport = RedisTransport(redis.Redis.from_url(spare_server.url), queue_prefix)
    begin(transport)()
    spare_server.kill()
    for _ in range(3):
        with pytest.raises(ServerUnavailable):
            begin(transport)()
    spare_server.start()

    assert begin(transport)() == []
    assert len(transport.client.client_list()) <= 2  # CLIENT LIST uses a second connection.
    transport.close()


def test_interrupted_send_does_not_leak_connection(
    transport: RedisTransport, monkeypatch: pytest.MonkeyPatch
):
    connections = len(transport.client.client_list())

    def interrupted(*_: Any) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        connection: Any = transport.client.connection_pool.connection_class
        patch.setattr(connection, "send_packed", interrupted)
        for _ in range(3):
            with pytest.raises(KeyboardInterrupt):
                begin(transport)

    assert begin(transport)() == []
    wait_until(lambda: len(transport.client.client_list()) <= connections, "no other connections")


@pytest.mark.failure_mode(row=10)
def test_lost_reply_is_not_retried(proxy: Proxy, queue_prefix: str):
    transport = RedisTransport(redis.Redis.from_url(proxy.url), queue_prefix)
    begin(transport)()  # Loads the script.
    transport.publish("a", b"1")
    proxy.commands.clear()
    proxy.lose_reply()

    with pytest.raises(ServerUnavailable):
        begin(transport)()

    assert proxy.commands.count("EVALSHA") == 1
    assert transport.recover("worker", 0) == 1
    assert claimable(transport) == ["a"]
    transport.close()


def test_deferred_call_works_with_fakeredis():
    client: Any = fakeredis.FakeRedis()
    transport = RedisTransport(client, "gq:{default:0}")
    transport.publish("a", b"1")

    assert begin(transport)() == ["a"]
