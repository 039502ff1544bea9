"""Put groups into every state using an old version of groupqueue, and dump the keys as JSON.

This script runs from a checkout of that version, so it keeps the old API names that it calls. It
needs Redis 7.0, whose dumps can be restored by all later versions of Redis and Valkey:

    git worktree add ../released acc2091 && cd ../released && make .venv/.dev
    PYTHONPATH=. .venv/bin/python ../groupqueue/tests/promises/store.py > schema-1.json

For `schema-2.json`, use ce9bbe3 and pass the number of shards, 4, as an argument.

Add a new file for each new key schema, and never change the existing ones.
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
from support.servers import start_server

PREFIX = "gq:{default:0}"
HOUR = 3600


def store(client: redis.Redis, shards: int) -> None:
    """Create one group per state, named after that state."""
    transport = RedisTransport(client, PREFIX)
    if shards > 1:
        from groupqueue.core.resharding import Resharding

        get_queue().run(Resharding(get_queue().shards, shards, lambda _: None).flow())
    # Create the claimed groups first, because a claim takes the longest-waiting group.
    store_claimed(client)
    store_unclaimed()
    worker_info: dict[str, str | int] = {"host": "old", "pid": 7, "state": "running"}
    for shard in range(shards):
        prefix = f"gq:{{default:{shard}}}"
        transport.perform(calls.heartbeat(prefix, "dead-worker", worker_info, kept_ms=HOUR * 1000))
    get_queue().stop("moving the database")


def get_shard(client: Any, group: str) -> RedisTransport:
    """Return a transport for the shard that holds a group's messages."""
    [key] = client.keys(f"*:q:{group}")
    return RedisTransport(client, key.decode().partition(":q:")[0])


def store_claimed(client: redis.Redis) -> None:
    """Create the groups whose states involve a claim, such as those leased by a crashed worker."""
    get_queue().set_rate("1000/s:1000")
    publish_numbers("doomed", 1, 2, 3)
    [doomed] = claim(client, "doomed")
    publish_numbers("leased", 1, 2)
    claim(client, "leased")
    publish_numbers("batch", 1, 2, 3, 4)
    claim(client, "batch", batch=3)
    publish_numbers("retried", 1, 2)
    [retried] = claim(client, "retried")
    get_shard(client, "retried").nack(retried, delay=3 * HOUR, error="OSError: busy")
    publish_numbers("halted", 1, 2)
    [halted] = claim(client, "halted")
    get_shard(client, "halted").settle(Settlement.halt(halted, "max_attempts", "ValueError: no"))
    publish_numbers("dead", 1, 2)
    for _ in range(2):
        [dead] = claim(client, "dead")
        get_shard(client, "dead").settle(Settlement.dead(dead, "rejected", "Reject: never"))
    get_queue().set_rate("1/h", group="rated")
    publish_numbers("rated", 0, 1, 2)
    get_shard(client, "rated").ack(claim(client, "rated")[0])
    assert get_shard(client, "rated").claim("dead-worker", HOUR) is None  # Parks the group.
    publish_numbers("wide", 0, 1, 2, 3, 4, 5, width=4)
    finished, retried, halted, _ = claim(client, "wide", 4)
    transport = get_shard(client, "wide")
    transport.ack(finished)
    transport.nack(retried, delay=3 * HOUR, error="OSError: busy")
    transport.settle(Settlement.halt(halted, "max_attempts", "ValueError: no"))
    # This must come last, because another claim would dead-letter the rest of the group.
    transport = get_shard(client, "doomed")
    transport.settle(Settlement.dead_group(doomed, "max_attempts", "ValueError: no"))


def store_unclaimed() -> None:
    """Create the groups whose states can be reached without claiming a message."""
    publish_numbers("waiting", 1, 2, 3)
    publish_numbers("urgent", 1, priority=4)
    publish_numbers("dead", 3)
    publish_numbers("paused", 1, 2)
    get_queue().pause("paused", "waiting for the supplier")
    publish_numbers("scheduled", 1, delay=3 * HOUR)
    publish_numbers("held", 1, delay=3 * HOUR, hold=True)
    publish_numbers("held", 2)
    publish_numbers("once", 1, dedup_key="payment-1", dedup_window=HOUR)
    publish_numbers("expiring", 0, expires_in=HOUR)
    publish_numbers("expiring", 1, expires_in=48 * HOUR)


def publish_numbers(group: str, *numbers: int, **options: Any) -> None:
    for n in numbers:
        publish("promises.kept", {"n": n}, group=group, headers={"by": "acc2091"}, **options)


def claim(client: redis.Redis, group: str, count: int = 1, batch: int = 1) -> list[Lease]:
    """Claim messages from a group with a one-hour lease."""
    reply = get_shard(client, group).turn("dead-worker", [], count, visibility=HOUR, batch=batch)
    assert [lease.group for lease in reply.leases] == [group] * count
    return reply.leases


def dumped(client: Any) -> dict[str, Any]:
    """Return a dump of each key, and the expiry times in epoch milliseconds."""
    names = sorted(client.keys())
    return {
        "stored_ms": time.time_ns() // 10**6,
        "expire_ms": {
            name.decode("latin-1"): expires_ms
            for name in names
            if (expires_ms := client.pexpiretime(name)) > 0
        },
        "values": {
            name.decode("latin-1"): base64.b64encode(value).decode()
            for name in names
            if (value := client.dump(name))  # A short lock may have expired meanwhile.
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
