"""What `doctor` asks a queue's server beyond what a worker must know before it starts:
clock, memory and the version of the queue's layout."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import redis

from groupqueue import conf
from groupqueue.core.calls import SCHEMA_VERSION
from groupqueue.core.inspection.snapshot import clock_rollback_seconds
from groupqueue.core.keys import ShardKeys
from groupqueue.transport.connections import new_transport
from groupqueue.transport.diagnostics import preflight
from groupqueue.transport.diagnostics.preflight import Finding
from groupqueue.transport.redis import RedisTransport

Clock = Callable[[], float]

MOST_CLOCK_SECONDS = 5.0
MOST_MEMORY_SHARE = 0.8


def check_queue(queue: str, *, clock: Clock = time.time) -> list[Finding]:
    """Ask the queue's server and return all that an operator should know of it.

    Raises ServerUnavailable or ServerRefused when it does not answer.
    """
    transport = new_transport(queue, patient=False)
    try:
        return check_transport(transport, conf.get_config(queue).shards.prefixes, clock=clock)
    finally:
        transport.close()


def check_transport(
    transport: RedisTransport, prefixes: Sequence[str] = (), *, clock: Clock = time.time
) -> list[Finding]:
    """The same for a transport at hand and these shards, or its own."""
    examine = partial(_of_server, clock=clock, names_shards=len(prefixes) > 1)
    return preflight.of_each_server(transport, prefixes, examine)


def _of_server(
    transport: RedisTransport, prefixes: Sequence[str], *, clock: Clock, names_shards: bool
) -> list[Finding]:
    found = preflight.of_server(transport, prefixes)
    if any(finding.id == "permissions" for finding in found):
        return found  # It may not be asked further.
    client = transport.client_of(prefixes[0])

    def first(judge: Callable[[redis.Redis, str], Finding | None]) -> Finding | None:
        """Tell of one shard: the server's others would say the same."""
        for prefix in prefixes:
            if finding := judge(client, prefix):
                where = f"shard {prefix}: " if names_shards else ""
                return finding._replace(text=where + finding.text)
        return None

    further = (_clock(client, clock), first(_clock_back), _memory(client), first(_schema))
    return [*found, *(finding for finding in further if finding is not None)]


def _clock(client: redis.Redis, clock: Clock) -> Finding | None:
    before = clock()
    seconds, microseconds = client.time()
    after = clock()
    there = seconds + microseconds / 1_000_000
    # However long the answer took, the server's clock was read in between.
    apart = there - before if there < before else max(0.0, there - after)
    if abs(apart) <= MOST_CLOCK_SECONDS:
        return None
    way = "ahead of" if apart > 0 else "behind"
    return Finding(
        "clock",
        "warning",
        f"the server's clock is {abs(apart):.0f} seconds {way} this machine's",
        "Have both follow a time server: what is given as eta is due by the server's clock.",
    )


def _clock_back(client: redis.Redis, prefix: str) -> Finding | None:
    fence = ShardKeys(prefix).named("fence")
    if client.type(fence) != b"string":
        return None
    last: Any = client.get(fence)  # bytes: the client is ours
    seconds = clock_rollback_seconds(last or b"", client.time()[0] * 1000)
    if not seconds:
        return None
    return Finding(
        "clock-back",
        "warning",
        f"the server's clock went back and is {seconds:.0f} seconds behind its last lease",
        "What was due goes on with the next claim; scheduled messages are due by the new time.",
    )


def _memory(client: redis.Redis) -> Finding | None:
    info: Any = preflight.told(client, "memory")[0]
    used, most = int(info.get("used_memory", 0)), int(info.get("maxmemory", 0))
    if not most or used <= most * MOST_MEMORY_SHARE:
        return None
    return Finding(
        "memory",
        "warning",
        f"{used / most:.0%} of maxmemory is used; at 100% publishing is refused",
        "Raise maxmemory, or see which groups, dead letters or other data take it.",
    )


def _schema(client: redis.Redis, prefix: str) -> Finding | None:
    meta = ShardKeys(prefix).named("meta")
    if client.type(meta) != b"hash":
        return None  # No worker was there yet; a wrong type is the audit's finding.
    field: Any = client.hget(meta, "schema")  # bytes: the client is ours
    noted = (field or b"0").decode(errors="replace")
    if noted.isdecimal() and int(noted) <= SCHEMA_VERSION:
        return None
    return Finding(
        "schema",
        "error",
        f"the queue's data has layout {noted!r}; this version of groupqueue knows {SCHEMA_VERSION}",
        "Upgrade groupqueue here, as it has been where the layout was written.",
    )
