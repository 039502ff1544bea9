"""Can a call be sent now and its reply be awaited later, whatever comes in between?"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import fakeredis
import pytest
import redis

from groupqueue.core import calls
from groupqueue.exceptions import ServerUnavailable, WrongKeyType
from groupqueue.transport.embedded.connections import embedded_client
from groupqueue.transport.redis import RedisTransport
from tests.servers import Server, free_port, wait_until
from tests.transport.proxy import Proxy
from tests.transport.shards import ONE_HOUR


@pytest.fixture
def transport(server: Server, queue_prefix: str) -> Iterator[RedisTransport]:
    """A transport to a shared server that knows the script."""
    transport = RedisTransport(redis.Redis.from_url(server.url), queue_prefix)
    begin(transport)()
    yield transport
    transport.close()


def begin(transport: RedisTransport, want: int = 1) -> Callable[[], list[str]]:
    """Begin a turn; what is returned waits for the groups that it claims."""
    call = calls.turn(transport.prefix, "worker", [], want, visibility_ms=3_600_000)
    answer = transport.begin(call)
    return lambda: [lease.group for lease in answer().leases]


def claimable(transport: RedisTransport) -> list[str]:
    """Return the groups that a call claims which is made as a whole."""
    turned = transport.turn("another", [], 5, visibility=ONE_HOUR)
    return [lease.group for lease in turned.leases]


def test_what_was_sent_is_done_before_its_reply_is_awaited(transport: RedisTransport):
    for group in ("a", "b", "c"):
        transport.publish(group, b"1")

    answers = [begin(transport) for _ in range(3)]

    # A call in between has a connection of its own.
    assert claimable(transport) == []
    # Each reply goes to its caller, in whatever order they ask.
    assert sorted(answer() for answer in reversed(answers)) == [["a"], ["b"], ["c"]]


def test_a_reply_that_is_never_awaited_is_no_other_callers(transport: RedisTransport):
    transport.publish("a", b"1")
    begin(transport)

    for group in ("b", "c"):
        transport.publish(group, b"1")
    assert claimable(transport) == ["b", "c"]


def test_leases_can_be_decoded_later(transport: RedisTransport):
    transport.publish("a", b"body", priority=3)
    call = calls.turn(transport.prefix, "worker", [], 1, visibility_ms=60_000, decode_leases=False)

    turned = transport.begin(call)()

    assert turned.leases == []
    [row] = turned.rows
    lease = calls.decode_lease(row)
    assert (lease.group, lease.payload, lease.priority) == ("a", b"body", 3)
    assert calls.decode_token(row) == lease.token


def test_a_server_that_does_not_know_the_script_is_sent_it(transport: RedisTransport):
    transport.publish("a", b"1")
    transport.client.script_flush()

    assert begin(transport)() == ["a"]


def test_an_error_comes_with_the_answer(transport: RedisTransport, tmp_path: Path):
    transport.client.set(f"{transport.prefix}:holders", "a string")
    answer = begin(transport)
    with pytest.raises(WrongKeyType):
        answer()

    (tmp_path / "file").touch()
    for client in (
        redis.Redis(port=free_port()),
        embedded_client(tmp_path / "file" / "in which there can be no server"),
    ):
        answer = begin(RedisTransport(client, "gq:{default:0}"))
        with pytest.raises(ServerUnavailable):
            answer()


def test_a_server_that_comes_back_is_asked_over_the_same_connection(
    spare_server: Server, queue_prefix: str
):
    transport = RedisTransport(redis.Redis.from_url(spare_server.url), queue_prefix)
    begin(transport)()
    spare_server.kill()
    for _ in range(3):
        with pytest.raises(ServerUnavailable):
            begin(transport)()
    spare_server.start()

    assert begin(transport)() == []
    assert len(transport.client.client_list()) <= 2  # this question has one of its own
    transport.close()


def test_a_call_that_is_broken_off_while_it_is_sent_costs_no_connection(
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


def test_failure_10_a_call_whose_reply_was_lost_is_not_repeated(proxy: Proxy, queue_prefix: str):
    transport = RedisTransport(redis.Redis.from_url(proxy.url), queue_prefix)
    begin(transport)()  # from now on the server knows the script
    transport.publish("a", b"1")
    proxy.commands.clear()
    proxy.lose_reply()

    with pytest.raises(ServerUnavailable):
        begin(transport)()

    assert proxy.commands.count("EVALSHA") == 1
    assert transport.recover("worker", 0) == 1
    assert claimable(transport) == ["a"]
    transport.close()


def test_where_no_connection_is_kept_at_hand_the_call_is_made_with_the_answer():
    client: Any = fakeredis.FakeRedis()
    transport = RedisTransport(client, "gq:{default:0}")
    transport.publish("a", b"1")

    assert begin(transport)() == ["a"]
