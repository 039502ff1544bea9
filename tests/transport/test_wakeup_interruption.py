"""Tests for interrupting the wait for a wake-up signal."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator

import fakeredis
import pytest
import redis

from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.redis import RedisTransport
from support.servers import Server, wait_until
from tests.transport.shards import ONE_HOUR

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("long_waits")]


@pytest.fixture
def transport(
    spare_server: Server, raw_client: redis.Redis, queue_prefix: str
) -> Iterator[RedisTransport]:
    transport = RedisTransport(redis.Redis.from_url(spare_server.url), queue_prefix)
    yield transport
    transport.close()


def count_blocked_clients(raw_client: redis.Redis) -> int:
    return raw_client.info("clients")["blocked_clients"]


def test_wait_ends_on_wakeup_or_timeout(transport: RedisTransport, raw_client: redis.Redis):
    assert transport.wait_for_wakeup(0.01, should_continue=lambda: True) is False
    results: list[bool] = []
    waiter = threading.Thread(
        target=lambda: results.append(
            transport.wait_for_wakeup(ONE_HOUR, should_continue=lambda: True)
        )
    )
    waiter.start()
    wait_until(lambda: count_blocked_clients(raw_client) == 1, "the client to block")

    transport.publish("group", b"1")

    waiter.join()
    assert results == [True]


def test_transport_is_usable_after_interrupted_wait(
    transport: RedisTransport, raw_client: redis.Redis
):
    def interrupt() -> bool:
        raise KeyboardInterrupt

    polls = itertools.count(1)
    assert transport.wait_for_wakeup(ONE_HOUR, should_continue=lambda: next(polls) < 3) is False
    assert next(polls) == 4
    wait_until(lambda: not count_blocked_clients(raw_client), "the client to unblock")
    # The interrupted wait must not consume the next signal or break the connection.
    transport.publish("group", b"1")
    assert transport.wait_for_wakeup(ONE_HOUR, should_continue=lambda: True) is True
    lease = transport.claim("worker", ONE_HOUR)
    assert lease is not None
    assert transport.ack(lease) == 0

    with pytest.raises(KeyboardInterrupt):
        transport.wait_for_wakeup(ONE_HOUR, should_continue=interrupt)
    transport.publish("group", b"2")
    assert transport.claim("worker", ONE_HOUR) is not None


def test_wait_raises_if_server_is_unresponsive_or_killed(
    transport: RedisTransport, spare_server: Server, monkeypatch: pytest.MonkeyPatch
):
    assert transport.wait_for_wakeup(0.01, should_continue=lambda: True) is False
    spare_server.pause()
    try:
        with monkeypatch.context() as patch:
            patch.setattr("groupqueue.transport.redis.SOCKET_TIMEOUT_SECONDS", 0.01)
            with pytest.raises(ServerUnavailable, match="blocking command"):
                transport.wait_for_wakeup(0.01, should_continue=lambda: True)
    finally:
        spare_server.resume()
    transport.publish("group", b"1")
    assert transport.wait_for_wakeup(ONE_HOUR, should_continue=lambda: True) is True

    def kill() -> bool:
        spare_server.kill()
        return True

    with pytest.raises(ServerUnavailable):
        transport.wait_for_wakeup(ONE_HOUR, should_continue=kill)
    spare_server.start()


def test_wait_cannot_be_interrupted_with_fakeredis(transport: RedisTransport):
    faked = RedisTransport(fakeredis.FakeRedis(), "gq:{q:0}")

    assert transport.is_wait_interruptible
    assert transport.breaks_off  # Its old name.
    assert not faked.is_wait_interruptible
    assert faked.wait_for_wakeup(0.01, should_continue=lambda: False) is False
