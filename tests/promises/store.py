"""What does a release leave in Redis? Stores some of everything, and prints the keys as JSON.

It runs the code of the checkout that it is started in, and needs Redis 7.0, whose dumps every
later Redis and every Valkey can read:

    git worktree add ../released acc2091 && cd ../released && make .venv/.dev
    PYTHONPATH=. .venv/bin/python ../groupqueue/tests/promises/store.py > schema-1.json

For `schema-2.json`, use ce9bbe3 and pass the number of shards, 4, as an argument.

A new layout of the keys gets a file of its own; the old ones stay as they are.
"""

from __future__ import annotations

import base64
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import redis
from django.conf import settings

from groupqueue import RedisTransport, get_queue, publish
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Lease
from tests.servers import start_server

PREFIX = "gq:{default:0}"
HOUR = 3600


def store(client: redis.Redis, shards: int) -> None:
    """Bring groups, each named after it, into every state that there is."""
    transport = RedisTransport(client, PREFIX)
    if shards > 1:
        from groupqueue.core.resharding import Resharding

        get_queue().run(Resharding(get_queue().shards, shards, lambda _: None).flow())
    # First what is claimed: a claim takes the group that has waited longest.
    store_claimed(client)
    store_unclaimed()
    about: dict[str, str | int] = {"host": "old", "pid": 7, "state": "running"}
    for shard in range(shards):
        prefix = f"gq:{{default:{shard}}}"
        transport.perform(calls.heartbeat(prefix, "dead-worker", about, kept_ms=HOUR * 1000))
    get_queue().stop("moving the database")


def shard_of(client: Any, group: str) -> RedisTransport:
    """Return a transport for the shard that holds a group's messages."""
    [key] = client.keys(f"*:q:{group}")
    return RedisTransport(client, key.decode().partition(":q:")[0])


def store_claimed(client: redis.Redis) -> None:
    """Store what a worker has had, or still has when it dies."""
    get_queue().set_rate("1000/s:1000")
    put("doomed", 1, 2, 3)
    [doomed] = take(client, "doomed")
    put("leased", 1, 2)
    take(client, "leased")
    put("batch", 1, 2, 3, 4)
    take(client, "batch", batch=3)
    put("retried", 1, 2)
    [retried] = take(client, "retried")
    shard_of(client, "retried").nack(retried, delay=3 * HOUR, error="OSError: busy")
    put("halted", 1, 2)
    [halted] = take(client, "halted")
    shard_of(client, "halted").settle(Settlement.halt(halted, "max_attempts", "ValueError: no"))
    put("dead", 1, 2)
    for _ in range(2):
        [dead] = take(client, "dead")
        shard_of(client, "dead").settle(Settlement.dead(dead, "rejected", "Reject: never"))
    get_queue().set_rate("1/h", group="rated")
    put("rated", 0, 1, 2)
    shard_of(client, "rated").ack(take(client, "rated")[0])
    assert shard_of(client, "rated").claim("dead-worker", HOUR) is None  # Parks the group.
    put("wide", 0, 1, 2, 3, 4, 5, width=4)
    finished, retried, halted, _ = take(client, "wide", 4)
    transport = shard_of(client, "wide")
    transport.ack(finished)
    transport.nack(retried, delay=3 * HOUR, error="OSError: busy")
    transport.settle(Settlement.halt(halted, "max_attempts", "ValueError: no"))
    # Last, as the next claim would set aside what is behind it.
    transport = shard_of(client, "doomed")
    transport.settle(Settlement.dead_group(doomed, "max_attempts", "ValueError: no"))


def store_unclaimed() -> None:
    """Store what no worker has had yet."""
    put("waiting", 1, 2, 3)
    put("urgent", 1, priority=4)
    put("dead", 3)
    put("paused", 1, 2)
    get_queue().pause("paused", "waiting for the supplier")
    put("scheduled", 1, delay=3 * HOUR)
    put("held", 1, delay=3 * HOUR, hold=True)
    put("held", 2)
    put("once", 1, dedup_key="payment-1", dedup_window=HOUR)
    put("expiring", 0, expires_in=HOUR)
    put("expiring", 1, expires_in=48 * HOUR)


def put(group: str, *numbers: int, **options: Any) -> None:
    """Publish messages with these numbers."""
    for n in numbers:
        publish("promises.kept", {"n": n}, group=group, headers={"by": "acc2091"}, **options)


def take(client: redis.Redis, group: str, count: int = 1, batch: int = 1) -> list[Lease]:
    """Claim messages of a group as a worker whose leases end in an hour."""
    turned = shard_of(client, group).turn("dead-worker", [], count, visibility=HOUR, batch=batch)
    assert [lease.group for lease in turned.leases] == [group] * count
    return turned.leases


def dumped(client: Any) -> dict[str, Any]:
    """Return each key's value, and in epoch-ms when those expire that do."""
    names = sorted(client.keys())
    return {
        "stored_ms": time.time_ns() // 10**6,
        "expire_ms": {
            name.decode("latin-1"): moment_ms
            for name in names
            if (moment_ms := client.pexpiretime(name)) > 0
        },
        "values": {
            name.decode("latin-1"): base64.b64encode(client.dump(name)).decode() for name in names
        },
    }


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        server = start_server("redis", Path(directory))
        try:
            sharding = {"SHARDS": int(sys.argv[1])} if sys.argv[1:] else {}
            settings.configure(GROUPQUEUE={"default": {"CONNECTION": server.url, **sharding}})
            with redis.Redis.from_url(server.url) as client:
                store(client, sharding.get("SHARDS", 1))
                document = dumped(client)
        finally:
            server.stop()
    json.dump(document, sys.stdout, indent=1)
    sys.stdout.write("\n")
