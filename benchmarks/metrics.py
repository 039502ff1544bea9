"""Shared types and helpers for defining benchmarks and their measurements."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

import redis

from benchmarks.server import Meter, Server, ServerCost
from groupqueue.core import calls
from groupqueue.core.calls import ScriptCall, Settlement
from groupqueue.core.messages import Envelope, Lease
from groupqueue.transport.connections import new_transport
from groupqueue.transport.redis import RedisTransport

GROUPS = 1000
PAYLOAD = {"flight": 1545, "delay_minutes": 11}
BODY = b'["benchmark.nothing",{"flight":1545,"delay_minutes":11}]'
VISIBILITY_SECONDS = 60.0
# Messages per call when filling a backlog.
BACKLOG_BATCH_SIZE = 500
# Duration of the round-trip baseline measured before and after each benchmark.
BARE_SECONDS = 0.15
MIN_SECONDS = 0.02

MESSAGES_PER_SECOND = "messages/s"
MILLISECONDS = "ms"


class Reading(NamedTuple):
    """One measured value from one round."""

    name: str
    value: float
    unit: str
    cost: ServerCost | None = None
    """The server-side cost recorded during the measurement."""
    messages: int = 0
    """Number of messages that `cost` covers."""


class Benchmark(NamedTuple):
    """A measurement that runs once per round."""

    name: str
    measure: Callable[[Bench], Sequence[Reading]]
    typical_call: Callable[[Bench], ScriptCall[Any]]
    """Builds a representative call, whose arguments are used for the round-trip baseline."""


@dataclass
class Bench:
    """The server, clients and load factor shared by all benchmarks."""

    server: Server
    client: redis.Redis
    """A plain redis-py client."""
    transport: RedisTransport
    """The default queue's transport. Its database is flushed before each benchmark."""
    scale: float
    datasets: dict[str, RedisTransport] = field(default_factory=dict)
    """Prefilled shards shared between benchmarks, created on first use."""

    def scaled(self, full: int) -> int:
        """Multiply a count by the load factor."""
        return max(int(full * self.scale), 4)

    def scaled_seconds(self, full: float) -> float:
        """Shorten a duration if the load factor is below 1. Durations are never lengthened."""
        return max(full * min(self.scale, 1), MIN_SECONDS)

    @property
    def meter(self) -> Meter:
        """A reader for the server's command statistics."""
        return Meter(self.client)


def new_bench(server: Server, *, scale: float) -> Bench:
    return Bench(server, server.client(), new_transport("default"), scale)


def bare_round_trips(bench: Bench, call: ScriptCall[Any]) -> float:
    """Return how many times per second redis-py can call an empty script."""
    sha = bench.client.script_load("return 1")
    command = ("EVALSHA", sha, 1, call.prefix, *call.arguments)
    execute: Callable[..., Any] = bench.client.execute_command
    seconds = bench.scaled_seconds(BARE_SECONDS)
    count, started = 0, time.perf_counter()
    while time.perf_counter() - started < seconds:
        for _ in range(20):
            execute(*command)
        count += 20
    return count / (time.perf_counter() - started)


def envelopes(count: int, *, groups: int = GROUPS, body: bytes = BODY) -> Iterator[Envelope]:
    """Yield messages, assigned to the groups in round-robin order."""
    for number in range(count):
        yield Envelope(f"{number:032x}", f"group-{number % groups:07d}", 0, body)


def fill(
    transport: RedisTransport, count: int, *, groups: int = GROUPS, body: bytes = BODY
) -> None:
    """Publish a backlog."""
    messages = envelopes(count, groups=groups, body=body)
    while bulk := list(islice(messages, BACKLOG_BATCH_SIZE)):
        transport.publish_envelopes(bulk)


def drain(transport: RedisTransport, count: int, *, want: int = 1, batch: int = 1) -> None:
    """Claim and acknowledge `count` messages.

    Each fetch acknowledges the leases of the previous fetch. If `want` is greater than 1, the last
    fetch may claim a few extra messages.
    """
    handled, settlements = 0, list[Settlement]()
    while handled < count or settlements:
        result = transport.fetch(
            "bench:1:abcd",
            settlements,
            want if handled < count else 0,
            visibility=VISIBILITY_SECONDS,
            free_threads=1,  # Like a worker with one thread, which prefetches the other groups.
            batch=min(batch, max(count - handled, 1)),
            number=1,
        )
        settlements = [Settlement.ack(lease, 1 + len(lease.rest)) for lease in result.leases]
        handled += sum(settlement.done for settlement in settlements)


# Typical calls -------------------------------------------------------------------------


def smallest_call(bench: Bench) -> ScriptCall[Any]:
    """Return a script call that has no arguments."""
    return ScriptCall("none", bench.transport.prefix, (), lambda reply: reply, repeatable=True)


def publish_call(count: int, bench: Bench) -> ScriptCall[Any]:
    """Return a script call that publishes `count` messages."""
    prefix = bench.transport.prefix
    return calls.publish.publish(prefix, list(envelopes(count)), publisher=f"{1:032x}", sequence=1)


def fetch_call(want: int, bench: Bench) -> ScriptCall[Any]:
    """Return a fetch call that acknowledges `want` leases and claims the same number."""
    lease = Lease("group-0000001", 1_790_000_000_000_000, f"{1:032x}", BODY, 0, 1, 0, 0, 0)
    return calls.worker.fetch(
        bench.transport.prefix,
        "benchmark:12345:abcd",
        [Settlement.ack(lease)] * want,
        want,
        visibility_ms=round(VISIBILITY_SECONDS * 1000),
        free_threads=1,
    )
