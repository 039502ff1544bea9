"""Measure the single-threaded throughput of publishing, claiming and settling."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any

import groupqueue
from benchmarks.handlers import NOOP
from benchmarks.metrics import (
    BODY,
    GROUPS,
    MESSAGES_PER_SECOND,
    PAYLOAD,
    VISIBILITY_SECONDS,
    Bench,
    Benchmark,
    Reading,
    drain,
    envelopes,
    fetch_call,
    fill,
    publish_call,
    smallest_call,
)

MESSAGES = 4_000
MESSAGES_IN_BULK = 40_000
MESSAGES_BY_FETCH_SIZE = {1: 4_000, 16: 16_000, 64: 16_000}
BATCH_SIZE = 100
GROUPS_WITH_BACKLOG = 16


def get_benchmarks() -> list[Benchmark]:
    by_100 = partial(publish_call, BATCH_SIZE)
    return [
        Benchmark("bare_round_trip", bare_round_trip, smallest_call),
        Benchmark("publish_one_transport", publish_one_transport, partial(publish_call, 1)),
        Benchmark("publish_one", publish_one, partial(publish_call, 1)),
        Benchmark("publish_by_100_transport", publish_by_100_transport, by_100),
        Benchmark("publish_by_100", publish_by_100, by_100),
        Benchmark("publish_by_100_one_group", publish_by_100_one_group, by_100),
        Benchmark("bare_pipeline_by_100", bare_pipeline_by_100, by_100),
        *(
            Benchmark(f"fetch_want_{want}", partial(fetch, want), partial(fetch_call, want))
            for want in MESSAGES_BY_FETCH_SIZE
        ),
        Benchmark("fetch_of_batches", fetch_batches, partial(fetch_call, GROUPS_WITH_BACKLOG)),
        Benchmark("claim_then_ack", claim_then_ack, partial(fetch_call, 1)),
    ]


def bare_round_trip(bench: Bench) -> Sequence[Reading]:
    """Call an empty script with EVALSHA, to measure the highest call rate that redis-py allows."""
    sha = bench.client.script_load("return 1")
    execute: Callable[..., Any] = bench.client.execute_command
    prefix = bench.transport.prefix

    def work(count: int) -> None:
        for _ in range(count):
            execute("EVALSHA", sha, 1, prefix)

    return [_timed(bench, "bare_round_trip", bench.scaled(MESSAGES), work, unit="round trips/s")]


def publish_one_transport(bench: Bench) -> Sequence[Reading]:
    """Publish one encoded message per call through the transport."""

    def work(count: int) -> None:
        for number in range(count):
            bench.transport.publish(f"group-{number % GROUPS:07d}", BODY)

    return [_timed(bench, "publish_one_transport", bench.scaled(MESSAGES), work)]


def publish_one(bench: Bench) -> Sequence[Reading]:
    """Publish one message per call through the public API."""

    def work(count: int) -> None:
        for number in range(count):
            groupqueue.publish(NOOP, PAYLOAD, group=f"group-{number % GROUPS:07d}")

    return [_timed(bench, "publish_one", bench.scaled(MESSAGES), work)]


def bare_pipeline_by_100(bench: Bench) -> Sequence[Reading]:
    """Send plain RPUSH commands in pipelines of 100, as a baseline for bulk publishing."""
    prefix = bench.transport.prefix

    def work(count: int) -> None:
        for start in range(0, count, BATCH_SIZE):
            pipeline = bench.client.pipeline(transaction=False)
            for number in range(start, min(start + BATCH_SIZE, count)):
                pipeline.rpush(f"{prefix}:q:group-{number % GROUPS:07d}", BODY)
            pipeline.execute()

    return [_timed(bench, "bare_pipeline_by_100", bench.scaled(MESSAGES_IN_BULK), work)]


def publish_by_100_transport(bench: Bench) -> Sequence[Reading]:
    """Publish 100 encoded messages to 100 groups per call through the transport."""
    return [_publish_envelopes(bench, "publish_by_100_transport", groups=GROUPS)]


def publish_by_100_one_group(bench: Bench) -> Sequence[Reading]:
    """Publish 100 encoded messages to one group per call through the transport."""
    return [_publish_envelopes(bench, "publish_by_100_one_group", groups=1)]


def publish_by_100(bench: Bench) -> Sequence[Reading]:
    """Publish 100 messages to 100 groups per call through the public API."""

    def work(count: int) -> None:
        for start in range(0, count, BATCH_SIZE):
            groupqueue.publish_many(
                groupqueue.Outgoing(NOOP, PAYLOAD, group=f"group-{number % GROUPS:07d}")
                for number in range(start, min(start + BATCH_SIZE, count))
            )

    return [_timed(bench, "publish_by_100", bench.scaled(MESSAGES_IN_BULK), work)]


def fetch(want: int, bench: Bench) -> Sequence[Reading]:
    """Drain a backlog, claiming `want` groups per fetch."""
    count = bench.scaled(MESSAGES_BY_FETCH_SIZE[want])
    fill(bench.transport, count)

    work = partial(drain, bench.transport, want=want)
    return [_timed(bench, f"fetch_want_{want}", count, work)]


def fetch_batches(bench: Bench) -> Sequence[Reading]:
    """Drain 16 backlogged groups with 32 messages per lease."""
    count = bench.scaled(MESSAGES_IN_BULK)
    fill(bench.transport, count, groups=GROUPS_WITH_BACKLOG)

    work = partial(drain, bench.transport, want=GROUPS_WITH_BACKLOG, batch=32)
    return [_timed(bench, "fetch_of_batches", count, work)]


def claim_then_ack(bench: Bench) -> Sequence[Reading]:
    """Claim and acknowledge each message in two separate round trips."""
    count = bench.scaled(MESSAGES)
    fill(bench.transport, count)

    def work(count: int) -> None:
        for _ in range(count):
            lease = bench.transport.claim("benchmark", VISIBILITY_SECONDS)
            assert lease is not None
            bench.transport.ack(lease)

    return [_timed(bench, "claim_then_ack", count, work)]


def _publish_envelopes(bench: Bench, name: str, *, groups: int) -> Reading:
    def work(count: int) -> None:
        messages = envelopes(count, groups=groups)
        while bulk := list(islice(messages, BATCH_SIZE)):
            bench.transport.publish_envelopes(bulk)

    return _timed(bench, name, bench.scaled(MESSAGES_IN_BULK), work)


def _timed(
    bench: Bench,
    name: str,
    count: int,
    work: Callable[[int], Any],
    *,
    unit: str = MESSAGES_PER_SECOND,
) -> Reading:
    bench.meter.reset()
    started = time.perf_counter()
    work(count)
    seconds = time.perf_counter() - started
    return Reading(name, count / seconds, unit, bench.meter.read(), count)
