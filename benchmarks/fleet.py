"""What do shards cost: a fleet of idle workers, and one real worker with a backlog?"""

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
from typing import cast

import redis
from django.test import override_settings

from benchmarks.handlers import NOTES_KEY, NOTHING, notes_from
from benchmarks.metrics import GROUPS, PAYLOAD
from benchmarks.server import Meter, Server, own_server
from benchmarks.simulated_workers import Fleet
from groupqueue import Outgoing, publish, publish_many
from groupqueue.worker.services.heartbeats import HEARTBEAT_SECONDS

SHARDS = (1, 4, 16)
# Looks at shards that are not watched are 15 to 45 seconds apart.
WARM_UP_SECONDS, IDLE_SECONDS = 35.0, 30.0
WAKE_SAMPLES, STILL_IDLE = 200, 10
MESSAGES, ROUNDS = 30_000, 3
LONGEST_SECONDS = 90.0

Figures = dict[str, float]


def main() -> None:
    """Measure, and print tables."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=("fleet", "worker"))
    parser.add_argument("--workers", type=int, default=1000, help="the size of the fleet")
    options = parser.parse_args()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(10_000, hard)), hard))
    with own_server("valkey", "tcp") as server, server.client() as client:
        if options.only != "worker":
            _print({shards: _fleet(server, client, shards, options.workers) for shards in (1, 16)})
        if options.only != "fleet":
            rounds = [{shards: _drain(client, shards) for shards in SHARDS} for _ in range(ROUNDS)]
            _print({shards: _medians([each[shards] for each in rounds]) for shards in SHARDS})


def _fleet(server: Server, client: redis.Redis, shards: int, size: int) -> Figures:
    client.flushdb()
    with _queue_of(shards), contextlib.closing(Fleet("default", server.url(), size)) as fleet:
        fleet.run(WARM_UP_SECONDS)
        figures = _idle(fleet, client) | _wake(fleet, "all idle") | _hot_shard(fleet)
        fleet.keeps_messages = False
        for worker in fleet.workers[:STILL_IDLE]:
            worker.is_busy = False
        fleet.run(2 * HEARTBEAT_SECONDS)
        return figures | _wake(fleet, f"{STILL_IDLE} idle")


def _idle(fleet: Fleet, client: redis.Redis) -> Figures:
    meter, size, before = Meter(client), len(fleet.workers), _server_seconds(client)
    meter.reset()
    fleet.late_seconds.clear()
    fleet.run(IDLE_SECONDS)
    share = 1 / size / IDLE_SECONDS
    return {
        "simulation: ms behind time, mean": statistics.mean(fleet.late_seconds) * 1000,
        "idle worker: commands a second": meter.read().sent * share,
        "idle worker: µs of the server a second": (_server_seconds(client) - before) * 1e6 * share,
        "idle worker: blocked connections": client.info("clients")["blocked_clients"] / size,
    }


def _wake(fleet: Fleet, name: str) -> Figures:
    """Publish single messages to an empty queue, and time each until it is claimed."""
    waits_ms, fleet.hinted_turns = [], 0
    for number in range(WAKE_SAMPLES):
        fleet.claimed_at.clear()
        started = time.monotonic()
        publish(NOTHING, PAYLOAD, group=f"single-{number}")
        fleet.run(LONGEST_SECONDS, until=lambda: fleet.claimed_at)
        waits_ms.append((fleet.claimed_at[0] - started) * 1000)
        fleet.run(0.03)
    return {
        f"{name}: ms to the claim, median": statistics.median(waits_ms),
        f"{name}: ms to the claim, p99": statistics.quantiles(waits_ms, n=100)[-1],
        f"{name}: turns that a message wakes": fleet.hinted_turns / WAKE_SAMPLES,
    }


def _hot_shard(fleet: Fleet) -> Figures:
    """Publish a long message for each worker, all in one shard."""
    size, layout = len(fleet.workers), fleet.config.shards.layout
    names = (f"hot-{number}" for number in itertools.count())
    groups = itertools.islice((name for name in names if layout.shard_of(name) == 0), size)
    publish_many(Outgoing(NOTHING, PAYLOAD, group=group) for group in groups)
    fleet.claimed_at.clear()
    fleet.keeps_messages, started = True, time.monotonic()
    fleet.run(LONGEST_SECONDS, until=lambda: len(fleet.claimed_at) == size)
    return {
        "hot shard: seconds until half work": statistics.median(fleet.claimed_at) - started,
        "hot shard: seconds until all work": fleet.claimed_at[size - 1] - started,
    }


def _drain(client: redis.Redis, shards: int) -> Figures:
    """Publish by 100, and let a real worker handle it all. Its start and end are taken off."""
    client.flushdb()
    messages = [
        Outgoing(NOTHING, PAYLOAD, group=f"group-{n % GROUPS:07d}") for n in range(MESSAGES)
    ]
    meter, share = Meter(client), 1e6 / MESSAGES
    with _queue_of(shards):
        for_nothing = _burst_seconds()
        empty, started = _server_seconds(client), time.process_time()
        for first in range(0, MESSAGES, 100):
            publish_many(messages[first : first + 100])
        full, publishing = _server_seconds(client), time.process_time() - started
        meter.reset()
        handling = _burst_seconds() - for_nothing
    [moments_ns] = notes_from([cast(bytes, client.rpop(NOTES_KEY))])
    if len(moments_ns) != MESSAGES:
        raise RuntimeError(f"the worker handled {len(moments_ns)} messages of {MESSAGES}")
    return {
        "handled a second": MESSAGES / (moments_ns[-1] - moments_ns[0]) * 1e9,
        "handling: messages per call": MESSAGES / meter.read().sent,
        "handling: µs of the worker": handling * share,
        "handling: µs of the server": (_server_seconds(client) - full) * share,
        "publishing by 100: µs of the publisher": publishing * share,
        "publishing by 100: µs of the server": (full - empty) * share,
    }


@contextlib.contextmanager
def _queue_of(shards: int) -> Iterator[None]:
    """Give the queue so many shards, here and in workers."""
    os.environ["GROUPQUEUE_BENCHMARK_SHARDS"] = str(shards)
    queue = {"CONNECTION": os.environ["GROUPQUEUE_BENCHMARK_URL"], "SHARDS": shards}
    with override_settings(GROUPQUEUE={"default": queue}):
        yield


def _burst_seconds() -> float:
    """Return the processor time of a worker that handles what there is."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    command = [sys.executable, "-m", "django", "run_group_workers", "--verbosity=0", "--burst"]
    subprocess.run(command, check=True, timeout=LONGEST_SECONDS)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _server_seconds(client: redis.Redis) -> float:
    used = client.info("cpu")
    return float(used["used_cpu_sys"] + used["used_cpu_user"])


def _medians(rounds: list[Figures]) -> Figures:
    return {name: statistics.median(each[name] for each in rounds) for name in rounds[0]}


def _print(by_shards: Mapping[int, Figures]) -> None:
    lines = [f"{'shards':42}" + "".join(f"{shards:12}" for shards in by_shards)]
    for name in by_shards[1]:
        lines.append(f"{name:42}" + "".join(f"{each[name]:12,.2f}" for each in by_shards.values()))
    sys.stdout.write("\n".join(lines) + "\n\n")


if __name__ == "__main__":
    main()
