"""Measure the overhead of sharding for many idle workers and for one busy worker."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, cast

import redis
from django.test import override_settings

from benchmarks.handlers import NOOP, SAMPLES_KEY, decode_samples
from benchmarks.metrics import GROUPS, PAYLOAD
from benchmarks.server import Meter, Server, temporary_server
from groupqueue import Outgoing, publish, publish_many

if TYPE_CHECKING:
    from benchmarks.simulated_workers import Fleet

SHARDS = (1, 4, 16)
# A worker polls each unwatched shard every 15 to 45 seconds.
WARM_UP_SECONDS, IDLE_SECONDS = 35.0, 30.0
WAKE_SAMPLES, STILL_IDLE = 200, 10
MESSAGES, ROUNDS = 30_000, 3
TIMEOUT_SECONDS = 90.0

Figures = dict[str, float]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=("fleet", "worker"))
    parser.add_argument("--workers", type=int, default=1000, help="number of simulated workers")
    options = parser.parse_args()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(10_000, hard)), hard))
    with temporary_server("valkey", "tcp") as server, server.client() as client:
        if options.only != "worker":
            _print_table(
                {
                    shards: _measure_fleet(server, client, shards, options.workers)
                    for shards in (1, 16)
                }
            )
        if options.only != "fleet":
            rounds = [
                {shards: _measure_drain(client, shards) for shards in SHARDS} for _ in range(ROUNDS)
            ]
            _print_table(
                {shards: _medians([figures[shards] for figures in rounds]) for shards in SHARDS}
            )


def _measure_fleet(server: Server, client: redis.Redis, shards: int, size: int) -> Figures:
    # The worker modules can only be imported after Django is set up.
    from benchmarks.simulated_workers import Fleet  # noqa: PLC0415
    from groupqueue.worker.services.heartbeats import HEARTBEAT_SECONDS  # noqa: PLC0415

    client.flushdb()
    with (
        _override_shards(shards),
        contextlib.closing(Fleet("default", server.url(), size)) as fleet,
    ):
        fleet.run(WARM_UP_SECONDS)
        figures = (
            _measure_idle(fleet, client)
            | _measure_wakeup(fleet, "all idle")
            | _measure_hot_shard(fleet)
        )
        fleet.handlers_block = False
        for worker in fleet.workers[:STILL_IDLE]:
            worker.is_busy = False
        fleet.run(2 * HEARTBEAT_SECONDS)
        return figures | _measure_wakeup(fleet, f"{STILL_IDLE} idle")


def _measure_idle(fleet: Fleet, client: redis.Redis) -> Figures:
    meter, size, before = Meter(client), len(fleet.workers), _server_seconds(client)
    meter.reset()
    fleet.late_seconds.clear()
    fleet.run(IDLE_SECONDS)
    share = 1 / size / IDLE_SECONDS
    return {
        "simulation: mean lag, ms": statistics.mean(fleet.late_seconds) * 1000,
        "idle worker: commands/s": meter.read().sent * share,
        "idle worker: server µs/s": (_server_seconds(client) - before) * 1e6 * share,
        "idle worker: blocked connections": client.info("clients")["blocked_clients"] / size,
    }


def _measure_wakeup(fleet: Fleet, name: str) -> Figures:
    """Measure the publish-to-claim latency of single messages on an empty queue."""
    waits_ms, fleet.wakeup_fetches = [], 0
    for number in range(WAKE_SAMPLES):
        fleet.claimed_at.clear()
        started = time.monotonic()
        publish(NOOP, PAYLOAD, group=f"single-{number}")
        fleet.run(TIMEOUT_SECONDS, until=lambda: fleet.claimed_at)
        waits_ms.append((fleet.claimed_at[0] - started) * 1000)
        fleet.run(0.03)
    return {
        f"{name}: median claim latency, ms": statistics.median(waits_ms),
        f"{name}: p99 claim latency, ms": statistics.quantiles(waits_ms, n=100)[-1],
        f"{name}: fetches per message": fleet.wakeup_fetches / WAKE_SAMPLES,
    }


def _measure_hot_shard(fleet: Fleet) -> Figures:
    """Publish one long-running message per worker, all to the same shard."""
    size, layout = len(fleet.workers), fleet.config.shards.layout
    names = (f"hot-{number}" for number in itertools.count())
    groups = itertools.islice((name for name in names if layout.shard_of(name) == 0), size)
    publish_many(Outgoing(NOOP, PAYLOAD, group=group) for group in groups)
    fleet.claimed_at.clear()
    fleet.handlers_block, started = True, time.monotonic()
    fleet.run(TIMEOUT_SECONDS, until=lambda: len(fleet.claimed_at) == size)
    return {
        "hot shard: seconds until half are busy": statistics.median(fleet.claimed_at) - started,
        "hot shard: seconds until all are busy": fleet.claimed_at[size - 1] - started,
    }


def _measure_drain(client: redis.Redis, shards: int) -> Figures:
    """Measure bulk publishing and a real worker, excluding worker startup and shutdown."""
    client.flushdb()
    messages = [Outgoing(NOOP, PAYLOAD, group=f"group-{n % GROUPS:07d}") for n in range(MESSAGES)]
    meter, share = Meter(client), 1e6 / MESSAGES
    with _override_shards(shards):
        overhead = _burst_seconds()
        empty, started = _server_seconds(client), time.process_time()
        for first in range(0, MESSAGES, 100):
            publish_many(messages[first : first + 100])
        full, publishing = _server_seconds(client), time.process_time() - started
        meter.reset()
        handling = _burst_seconds() - overhead
    [timestamps_ns] = decode_samples([cast(bytes, client.rpop(SAMPLES_KEY))])
    if len(timestamps_ns) != MESSAGES:
        raise RuntimeError(f"the worker handled {len(timestamps_ns)} messages of {MESSAGES}")
    return {
        "messages handled/s": MESSAGES / (timestamps_ns[-1] - timestamps_ns[0]) * 1e9,
        "handling: messages per call": MESSAGES / meter.read().sent,
        "handling: worker µs": handling * share,
        "handling: server µs": (_server_seconds(client) - full) * share,
        "bulk publishing: publisher µs": publishing * share,
        "bulk publishing: server µs": (full - empty) * share,
    }


@contextlib.contextmanager
def _override_shards(shards: int) -> Iterator[None]:
    """Override the number of shards in this process and in the workers that it starts."""
    os.environ["GROUPQUEUE_BENCHMARK_SHARDS"] = str(shards)
    queue = {"CONNECTION": os.environ["GROUPQUEUE_BENCHMARK_URL"], "SHARDS": shards}
    with override_settings(GROUPQUEUE={"default": queue}):
        yield


def _burst_seconds() -> float:
    """Run a worker until the queue is empty and return its CPU time."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    command = [sys.executable, "-m", "django", "run_group_workers", "--verbosity=0", "--burst"]
    subprocess.run(command, check=True, timeout=TIMEOUT_SECONDS)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _server_seconds(client: redis.Redis) -> float:
    used = client.info("cpu")
    return float(used["used_cpu_sys"] + used["used_cpu_user"])


def _medians(rounds: list[Figures]) -> Figures:
    return {name: statistics.median(figures[name] for figures in rounds) for name in rounds[0]}


def _print_table(by_shards: Mapping[int, Figures]) -> None:
    lines = [f"{'shards':42}" + "".join(f"{shards:12}" for shards in by_shards)]
    for name in by_shards[1]:
        lines.append(
            f"{name:42}" + "".join(f"{figures[name]:12,.2f}" for figures in by_shards.values())
        )
    sys.stdout.write("\n".join(lines) + "\n\n")


if __name__ == "__main__":
    main()
