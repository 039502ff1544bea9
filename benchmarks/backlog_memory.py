"""Measure the memory use of the server and a worker before and after draining a large backlog."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from benchmarks.handlers import DISCARD
from benchmarks.memory import find_leaked_keys, used_bytes
from benchmarks.metrics import BACKLOG_BATCH_SIZE, Bench, Benchmark, Reading, fill, smallest_call
from benchmarks.workers import measure_worker_memory

BODY = b'["%s",{"flight":1545,"delay_minutes":11}]' % DISCARD.encode()
MESSAGES = 1_000_000
# Group counts for the two cases: 100 messages per group, and one message per group.
GROUPS = {"message": 10_000, "group": MESSAGES}
WARM_UP = 100_000


def get_benchmarks(*, drains: bool) -> list[Benchmark]:
    return [
        Benchmark(
            f"memory_per_{unit}", partial(_measure_backlog, unit, drains=drains), smallest_call
        )
        for unit in GROUPS
    ]


def _measure_backlog(unit: str, bench: Bench, *, drains: bool) -> Sequence[Reading]:
    """Publish a backlog, optionally drain it with a worker, and measure memory use."""
    count, groups = bench.scaled(MESSAGES), bench.scaled(GROUPS[unit])
    warm_up = bench.scaled(WARM_UP)
    fill(bench.transport, BACKLOG_BATCH_SIZE)  # Warm up the server's script cache and buffers.
    bench.client.flushdb()
    empty = used_bytes(bench.client)
    fill(bench.transport, count, groups=groups, body=BODY)
    overhead = (used_bytes(bench.client) - empty) / count - len(BODY)
    full = Reading(f"memory_per_{unit}_beyond_payload", overhead, "bytes")
    if not drains:
        return [full]
    warm, final = measure_worker_memory(bench, count, warm_up=warm_up)
    drained = used_bytes(bench.client)
    leaked = find_leaked_keys(bench.client, bench.transport.prefix)
    return [
        full,
        Reading(f"memory_left_per_{unit}", (drained - empty) / count, "bytes"),
        Reading(f"keys_left_by_{unit}s", len(leaked), "keys"),
        Reading(f"worker_warm_with_{unit}s", warm / 1e6, "MB"),
        Reading(f"worker_at_the_end_of_{unit}s", final / 1e6, "MB"),
        Reading(f"worker_growth_per_{unit}", (final - warm) / (count - warm_up), "bytes"),
    ]
