"""Does a transport say what is wrong with an argument, before it sends anything?"""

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
from tests.transport.shards import row

LEASE = Lease("group", 7, "0" * 32, b"secret", 0, 1, 0, 0, 0)
ACK = Settlement.ack(LEASE)
WHOSE = "a text that no other worker has"

# What is called, with which arguments, and what the error says.
WRONG: list[tuple[str, tuple[Any, ...], str]] = [
    ("claim", ("w", 1e10), "visibility must be 0.001 to 1,000,000,000 seconds, not 10000000000.0"),
    ("claim", ("w", 0), "0.001 to"),
    ("claim", (None, 30), WHOSE),
    ("claim", ("", 30), WHOSE),
    ("claim", ("w", 30, "high"), "min_priority"),
    ("ack", (None,), "claim returns None when no group is due"),
    ("ack", (ACK,), "not a Settlement"),
    ("nack", (LEASE, -1), "delay must be 0 to 1,000,000,000 seconds"),
    ("nack", (None,), "must be a Lease"),
    ("settle", (LEASE,), r"Settlement\.ack"),
    ("renew", (LEASE, 30), "leases must be a list of Leases, not a Lease"),
    ("renew", ([LEASE, "a"], 30), r"leases must be a list of Leases: leases\[1\] is a str"),
    ("renew", ([None], 30), "leases must be a list"),
    ("renew", ([LEASE], None), "visibility must be a number of seconds, not None"),
    ("recover", (None, 0), WHOSE),
    ("recover", ("w", None), "after_token must be an integer"),
    ("wait_for_hint", ("5",), "timeout_seconds must be a number of seconds, not '5'"),
    ("wait_for_hint", (float("nan"),), "timeout_seconds"),
]
WRONG_TURNS: list[tuple[tuple[Any, ...], str]] = [
    ((None, [], 1), WHOSE),
    (("w", ACK, 1), "settlements must be a list of Settlements"),
    (("w", [LEASE], 1), "settlements must be a list of Settlements"),
    (("w", [], "1"), "want must be an integer"),
]


async def test_a_wrong_argument_is_named_with_what_is_possible():
    # Nothing listens there: an argument that got through would be another error.
    nowhere = {"host": "127.0.0.1", "port": 1}
    transport = RedisTransport(redis.Redis(**nowhere), "gq:{q:0}")
    twin = AsyncRedisTransport(redis.asyncio.Redis(**nowhere), "gq:{q:0}")
    for name, arguments, said in WRONG:
        with row((name, arguments)):
            with pytest.raises(InvalidArgument, match=said) as refusal:
                getattr(transport, name)(*arguments)
            assert "secret" not in str(refusal.value)
            with pytest.raises(InvalidArgument, match=said):
                await getattr(twin, name)(*arguments)
    for arguments, said in WRONG_TURNS:
        with row(arguments), pytest.raises(InvalidArgument, match=said):
            transport.turn(*arguments, visibility=30)


def test_a_shard_that_cannot_be_is_refused_by_name():
    client: Any = redis.Redis()
    for prefix, options, named in (
        (None, {}, "prefix"),
        ("", {}, "prefix"),
        ("q", {"arrival": "last"}, "'fair' or 'front', not 'last'"),
        ("q", {"max_group_depth": -1}, "max_group_depth"),
    ):
        with row(named), pytest.raises(InvalidArgument, match=named):
            RedisTransport(client, prefix, **options)
