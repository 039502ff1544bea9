"""Tests that a transport validates its arguments before sending anything."""

from __future__ import annotations

from typing import Any

import pytest
import redis
import redis.asyncio

from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Lease
from groupqueue.exceptions import InvalidArgument
from groupqueue.transport.async_redis import AsyncRedisTransport
from groupqueue.transport.redis import RedisTransport
from support.proxy import Proxy
from tests.transport.shards import row

LEASE = Lease("group", 7, "0" * 32, b"secret", 0, 1, 0, 0, 0)
ACK = Settlement.ack(LEASE)

# Method name, arguments and expected error pattern.
INVALID_CALLS: list[tuple[str, tuple[Any, ...], str]] = [
    ("claim", ("w", 1e10), "visibility.*0.001 to 1,000,000,000.*10000000000.0"),
    ("claim", ("w", 0), "0.001 to"),
    ("claim", (None, 30), "worker_id"),
    ("claim", ("", 30), "worker_id"),
    ("claim", ("w", 30, "high"), "min_priority"),
    ("ack", (None,), "returns None"),
    ("ack", (ACK,), "got Settlement"),
    ("nack", (LEASE, -1), "delay.*0 to 1,000,000,000"),
    ("nack", (None,), "must be a Lease"),
    ("settle", (LEASE,), r"Settlement\.ack"),
    ("renew", (LEASE, 30), "leases.*got Lease"),
    ("renew", ([LEASE, "a"], 30), r"str at leases\[1\]"),
    ("renew", ([None], 30), "leases must be a list"),
    ("renew", ([LEASE], None), "visibility.*None"),
    ("recover", (None, 0), "worker_id"),
    ("recover", ("w", None), "after_token.*integer"),
    ("wait_for_wakeup", ("5",), "timeout_seconds.*'5'"),
    ("wait_for_wakeup", (float("nan"),), "timeout_seconds"),
]
INVALID_FETCHES: list[tuple[tuple[Any, ...], str]] = [
    ((None, [], 1), "worker_id"),
    (("w", ACK, 1), "settlements must be a list of Settlements"),
    (("w", [LEASE], 1), "settlements must be a list of Settlements"),
    (("w", [], "1"), "max_groups.*integer"),
]


async def test_invalid_arguments_are_rejected(proxy: Proxy):
    transport = RedisTransport(redis.Redis.from_url(proxy.url), "gq:{q:0}")
    async_transport = AsyncRedisTransport(redis.asyncio.Redis.from_url(proxy.url), "gq:{q:0}")
    for name, arguments, pattern in INVALID_CALLS:
        with row((name, arguments)):
            with pytest.raises(InvalidArgument, match=pattern) as excinfo:
                getattr(transport, name)(*arguments)
            assert "secret" not in str(excinfo.value)
            with pytest.raises(InvalidArgument, match=pattern):
                await getattr(async_transport, name)(*arguments)
    for arguments, pattern in INVALID_FETCHES:
        with row(arguments), pytest.raises(InvalidArgument, match=pattern):
            transport.fetch(*arguments, visibility=30)
    assert proxy.commands == []


def test_invalid_shard_options_are_rejected():
    client: Any = redis.Redis()
    for prefix, options, pattern in (
        (None, {}, "prefix"),
        ("", {}, "prefix"),
        ("q", {"arrival": "last"}, "'fair' or 'front'.*'last'"),
        ("q", {"max_group_depth": -1}, "max_group_depth"),
    ):
        with row(pattern), pytest.raises(InvalidArgument, match=pattern):
            RedisTransport(client, prefix, **options)
