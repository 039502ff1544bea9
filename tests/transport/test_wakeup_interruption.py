"""Can a wait for a hint be broken off, and does that leave nothing behind?"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator

import fakeredis
import pytest
import redis

from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.redis import RedisTransport
from tests.servers import Server, wait_until
from tests.transport.shards import ONE_HOUR

pytestmark = pytest.mark.usefixtures("long_waits")


@pytest.fixture
def transport(
    spare_server: Server, raw_client: redis.Redis, queue_prefix: str
) -> Iterator[RedisTransport]:
    transport = RedisTransport(redis.Redis.from_url(spare_server.url), queue_prefix)
    yield transport
    transport.close()


def waiting(raw_client: redis.Redis) -> int:
    """Return how many clients wait at the server."""
    return raw_client.info("clients")["blocked_clients"]


def test_a_wait_goes_on_until_a_hint_comes_or_its_timeout_has_passed(
    transport: RedisTransport, raw_client: redis.Redis
):
    assert transport.wait_for_hint(0.01, goes_on=lambda: True) is False
    told: list[bool] = []
    waiter = threading.Thread(
        target=lambda: told.append(transport.wait_for_hint(ONE_HOUR, goes_on=lambda: True))
    )
    waiter.start()
    wait_until(lambda: waiting(raw_client) == 1, "the wait")

    transport.publish("group", b"1")

    waiter.join()
    assert told == [True]


def test_a_wait_that_is_broken_off_leaves_nothing_behind(
    transport: RedisTransport, raw_client: redis.Redis
):
    def interrupt() -> bool:
        raise KeyboardInterrupt

    asked = itertools.count(1)
    assert transport.wait_for_hint(ONE_HOUR, goes_on=lambda: next(asked) < 3) is False
    assert next(asked) == 4
    wait_until(lambda: not waiting(raw_client), "the end of the wait")
    # Neither the hint nor the connection went with it.
    transport.publish("group", b"1")
    assert transport.wait_for_hint(ONE_HOUR, goes_on=lambda: True) is True
    lease = transport.claim("worker", ONE_HOUR)
    assert lease is not None
    assert transport.ack(lease) == 0

    with pytest.raises(KeyboardInterrupt):
        transport.wait_for_hint(ONE_HOUR, goes_on=interrupt)
    transport.publish("group", b"2")
    assert transport.claim("worker", ONE_HOUR) is not None


def test_a_server_that_falls_silent_or_goes_away_is_an_error(
    transport: RedisTransport, spare_server: Server, monkeypatch: pytest.MonkeyPatch
):
    assert transport.wait_for_hint(0.01, goes_on=lambda: True) is False
    spare_server.pause()
    try:
        with monkeypatch.context() as patch:
            patch.setattr("groupqueue.transport.redis.SOCKET_TIMEOUT_SECONDS", 0.01)
            with pytest.raises(ServerUnavailable, match="overdue"):
                transport.wait_for_hint(0.01, goes_on=lambda: True)
    finally:
        spare_server.resume()
    transport.publish("group", b"1")
    assert transport.wait_for_hint(ONE_HOUR, goes_on=lambda: True) is True

    def kill() -> bool:
        spare_server.kill()
        return True

    with pytest.raises(ServerUnavailable):
        transport.wait_for_hint(ONE_HOUR, goes_on=kill)
    spare_server.start()


def test_where_the_pool_knows_the_way_a_wait_cannot_be_broken_off(transport: RedisTransport):
    faked = RedisTransport(fakeredis.FakeRedis(), "gq:{q:0}")

    assert transport.breaks_off
    assert not faked.breaks_off
    assert faked.wait_for_hint(0.01, goes_on=lambda: False) is False
