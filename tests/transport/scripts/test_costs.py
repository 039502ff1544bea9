"""Tests that the cost of an operation does not depend on the size of the queue.

MONITOR captures the commands that scripts run. Identical commands cost the same at any queue
size, apart from the O(log N) of sorted sets, provided that they only access the ends of lists.
"""

from __future__ import annotations

import re
import threading
from collections.abc import AsyncIterator, Awaitable
from typing import Any

import pytest
import redis

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.inspection.snapshot import snapshot_decoder
from groupqueue.core.inspection.stored_messages import peek_decoder
from support.servers import Server
from tests.transport.shards import Shard, open_client, open_transport

FEW, MANY = 500, 12_000  # MANY exceeds every script's scan limit.
MAX_RANGE_SIZE = 1000
SMALL_HASHES = (":stats", ":backlog")
# Commands that cost O(1) or O(log N) per argument.
BOUNDED_COMMANDS = {
    *("DEL", "EXISTS", "GET", "MGET", "PEXPIRE", "PTTL", "SET", "TIME", "UNLINK"),
    *("HDEL", "HEXISTS", "HGET", "HINCRBY", "HLEN", "HMGET", "HSET"),
    *("LLEN", "LPOP", "LPUSH", "RPUSH"),
    *("XADD", "XDEL", "XLEN", "ZADD", "ZCARD", "ZCOUNT", "ZREM", "ZSCORE"),
}


class CommandRecorder:
    """Records the commands that a shard's scripts run."""

    def __init__(self, shard: Shard, url: str) -> None:
        self.shard = shard
        self.commands: dict[str, list[list[str]]] = {}
        """The sorted commands of each operation, with ids and large numbers masked."""
        self.unbounded: list[list[str]] = []
        """Commands whose cost or reply may grow with the queue."""
        self._url = url

    async def record(self, name: str, call: Awaitable[Any]) -> Any:
        """Record the commands of one operation and return its result."""
        # A full wake-up list would suppress an LPUSH.
        self.shard.redis.delete(self.shard.named("wake"))
        seen: list[list[str]] = []
        is_watching, end_marker = threading.Event(), f"over:{name}"

        def watch() -> None:
            with redis.Redis.from_url(self._url, retry=None).monitor() as monitor:
                is_watching.set()
                for event in monitor.listen():
                    if event["client_type"] == "lua":
                        seen.append(event["command"].split(" "))
                    elif event["command"].endswith(end_marker):
                        return

        thread = threading.Thread(target=watch)
        thread.start()
        is_watching.wait()
        try:
            return await call
        finally:
            self.shard.redis.echo(end_marker)
            thread.join()
            # Only the first update in each minute sets the expiry of its statistics.
            sent = [command for command in seen if command[0] != "EXPIRE"]
            self.unbounded += [command for command in sent if not is_bounded(*command)]
            self.commands[name] = sorted(map(self._normalize, sent))

    def _normalize(self, command: list[str]) -> list[str]:
        parts = [part.replace(self.shard.prefix, "") for part in command]
        if parts[1:] and parts[1].startswith(":publisher:"):
            parts = parts[:2]  # Drop the sequence number.
        return [re.sub(r"[0-9a-f]{32}.*|-?\d{3,}[.\d]*", "~", part) for part in parts]


@pytest.fixture
async def recorder(server: Server, queue_prefix: str) -> AsyncIterator[CommandRecorder]:
    """A command recorder. Tests that use it run on each server type."""
    with open_client(server.url) as raw_client:
        async with open_transport("sync", server.url, queue_prefix) as transport:
            yield CommandRecorder(Shard(transport, raw_client, queue_prefix), server.url)


async def run_operations(recorder: CommandRecorder) -> dict[str, list[list[str]]]:
    """Run the common operations and return the commands that each of them ran.

    The group named "group" must be first in the queue.
    """
    shard, record = recorder.shard, recorder.record
    transport, prefix, perform = shard.transport, shard.prefix, shard.transport.perform
    recorder.commands = {}

    await record("publish", transport.publish("group", b"1"))
    await record("publish elsewhere", transport.publish("fresh", b"1"))
    lease = await record("claim", transport.claim("worker", 60))
    assert lease.group == "group"
    await record("renew", transport.renew([lease], 120))
    await record("nack", transport.nack(lease, 0, error="boom"))
    shard.redis.zadd(shard.keys.ready(0), {"group": 1})
    result = await record("fetch", transport.fetch("worker", [], 3, visibility=60))
    assert result.leases[0].group == "group"
    settlements = [
        settle(lease)
        for settle, lease in zip(
            (Settlement.ack, Settlement.release, lambda lease: Settlement.dead(lease, "why")),
            result.leases,
            strict=True,
        )
    ]
    await record("settle", transport.fetch("worker", settlements, 0, visibility=60))
    shard.redis.zadd(shard.keys.ready(0), {"group": 1})
    lease = await record("claim again", transport.claim("worker", 60))
    assert lease.group == "group"
    await record("recover", transport.recover("worker", lease.token - 1))
    await record("explain", perform(calls.inspection.explain(prefix, "group", decode_explanation)))
    await record(
        "peek", perform(calls.inspection.peek(prefix, "group", 0, 20, peek_decoder(JSONCodec())))
    )
    await record("pause", perform(calls.operations.pause(prefix, "group", "why")))
    await record("resume", perform(calls.operations.resume(prefix, "group")))
    head = shard.redis.lindex(shard.keys.fifo("group"), 0)[:32].decode()
    await record("skip", perform(calls.dead_letters.skip(prefix, "group", head)))
    [(entry, _)] = shard.redis.xrevrange(shard.named("dead"), count=1)
    await record("redrive", perform(calls.dead_letters.redrive(prefix, [entry.decode()])))
    await record("set tier", perform(calls.operations.set_tier(prefix, "group", 3)))
    await record("inspect", perform(calls.inspection.inspect(prefix, 20, snapshot_decoder(20))))
    await record("purge", perform(calls.operations.purge(prefix, ["group"])))
    return recorder.commands


def is_bounded(command: str, key: str = "", *arguments: str) -> bool:
    """Return whether a command's cost and reply are independent of the queue's size."""
    numbers = [int(part) for part in arguments if re.fullmatch(r"-?\d+", part)]
    if command == "LINDEX" and numbers in ([-1], [MAX_RANGE_SIZE]):
        return True
    if command in ("LINDEX", "LRANGE", "ZRANGE") and "BYSCORE" not in arguments:
        return all(0 <= number < MAX_RANGE_SIZE for number in numbers)
    if command in ("ZRANGE", "HSCAN"):
        return numbers[-1] < MAX_RANGE_SIZE and bool({"LIMIT", "COUNT"} & set(arguments))
    if command == "HGETALL":
        return key.endswith(SMALL_HASHES)
    if command == "XRANGE":
        return arguments[0] == arguments[1]
    return command in BOUNDED_COMMANDS


@pytest.mark.failure_mode(row=14)
async def test_cost_is_independent_of_group_depth(
    recorder: CommandRecorder,
):
    shard, runs = recorder.shard, []
    for depth in (FEW, MANY):
        shard.redis.flushdb()
        await shard.publish_many([("group", b"1", 0)] * depth)
        await shard.publish_many([(f"other-{number}", b"1", 0) for number in range(100)])
        runs.append(await run_operations(recorder))

    # A redrive compares its dead letters with a group's first 1,000 messages.
    shard.redis.flushdb()
    await shard.publish_many([("group", b"1", 0)] * 2 * MAX_RANGE_SIZE)
    await shard.publish_many([(f"other-{number}", b"1", 0) for number in range(100)])
    past_limit = await run_operations(recorder)

    few, many = runs
    assert many == few | {"redrive": past_limit["redrive"]}
    assert recorder.unbounded == []


@pytest.mark.long
@pytest.mark.failure_mode(row=30)
async def test_cost_is_independent_of_group_count(
    recorder: CommandRecorder,
):
    shard, runs = recorder.shard, []
    for groups in (FEW, MANY):
        shard.redis.flushdb()
        await shard.publish("group", b"1", b"2", b"3")
        await shard.publish_many([(f"other-{n}", b"1", n % 5) for n in range(groups)])
        runs.append(await run_operations(recorder))

    few, many = runs
    assert many == few
    assert recorder.unbounded == []
