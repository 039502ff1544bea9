"""Fail if an operation needs more Redis calls, bytes, queries, threads or modules than before.

Unlike timings, these counts don't depend on the machine. The baseline, `guard.json`, is committed
with the code, so any increase is visible in review. Use `--update` to rewrite it.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.metrics import BODY, VISIBILITY_SECONDS, drain
from benchmarks.server import Meter, Server, running_server
from benchmarks.startup import count_modules
from benchmarks.workloads.costs import COUNTED_WORKLOADS, count_costs
from benchmarks.workloads.repair_costs import count_repair_costs
from benchmarks.workloads.servers import running_database
from benchmarks.workloads.task_costs import COUNTED_TASKS, count_task_costs, measure_task_memory
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.transport.redis import RedisTransport
from support.databases import find_program

BASELINE = Path(__file__).parent / "guard.json"
# Byte counts vary slightly with the length of timestamps and counters.
TOLERANCE = 0.01
# WAL bytes also depend on PostgreSQL's version, and on when it prunes pages.
WAL_TOLERANCE = 0.15
# Memory also depends on the server's version, and on the paths in a traceback.
MEMORY_TOLERANCE = 0.1
TASK_MEMORY = "task_memory"
REPAIRS = "repairs"
MODULES = "modules"
GROUPS = 200
MESSAGES = 1600
# The scripts run a few extra commands once per minute.
SLACK = 4 / MESSAGES
# INFO replies count as traffic too, and their length varies by a few digits.
BYTES_SLACK = 64 / MESSAGES

Costs = dict[str, dict[str, float]]
Work = Callable[[RedisTransport], Any]


def main(arguments: Sequence[str] | None = None) -> int:
    """Compare the current costs with the baseline and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.guard", description=__doc__)
    parser.add_argument("--update", action="store_true", help="rewrite the baseline")
    parser.add_argument(
        "--only", default="", help="a prefix of the names to count, such as request"
    )
    options = parser.parse_args(arguments)
    names = [name for name in NAMES if can_count(name) and name.startswith(options.only)]
    baseline, current = json.loads(BASELINE.read_text()), count(names)
    if unavailable := [name for name in NAMES if not can_count(name)]:
        print(f"skipped because PostgreSQL is not installed: {', '.join(unavailable)}")
    skipped = {name: baseline.pop(name) for name in NAMES if name in baseline.keys() - names}
    if options.update:
        costs = current | skipped
        ordered = {name: costs[name] for name in NAMES if name in costs}
        BASELINE.write_text(json.dumps(ordered, indent=2) + "\n")
        print(f"{len(current)} operations written to {BASELINE.name}")
        return 0
    regressions, improvements = compare(baseline, current)
    for line in improvements:
        print(f"improved: {line}; run with --update to record it")
    for line in regressions:
        print(f"regressed: {line}", file=sys.stderr)
    if not regressions:
        print(f"{len(current)} operations are within the baseline")
    return 1 if regressions else 0


def compare(baseline: Mapping[str, Any], current: Mapping[str, Any]) -> tuple[list[str], list[str]]:
    """Return regressions and improvements. Added or removed operations count as regressions."""
    regressions, improvements = [], []
    for operation in sorted({*baseline, *current}):
        before, now = baseline.get(operation), current.get(operation)
        if before is None or now is None:
            regressions.append(f"{operation}: only {'counted' if now else 'in the baseline'}")
            continue
        for name in before:
            line = f"{operation}: {name} {before[name]:g} before, {now[name]:g} now"
            slack = BYTES_SLACK if name.startswith("bytes") else SLACK
            allowed = before[name] * _get_tolerance(name) + slack
            if now[name] > before[name] + allowed:
                regressions.append(line)
            elif now[name] < before[name] - allowed:
                improvements.append(line)
    return regressions, improvements


def needs_database(name: str) -> bool:
    if name in COUNTED_WORKLOADS:
        return COUNTED_WORKLOADS[name].workload.uses_database
    return name in (TASK_MEMORY, REPAIRS) or name in COUNTED_TASKS


def can_count(name: str) -> bool:
    return not needs_database(name) or find_program("initdb") is not None


def count(names: Sequence[str]) -> Costs:
    """Start temporary servers and count the resources used by these operations and workloads."""
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(running_server())
        database = None
        if any(map(needs_database, names)):
            database = stack.enter_context(
                running_database(autovacuum="off", full_page_writes="off")
            )
        costs = {}
        for name in names:
            if name in OPERATIONS:
                costs[name] = _count(server, *OPERATIONS[name])
            elif name == MODULES:
                costs[name] = count_modules(server)
            elif database and name == TASK_MEMORY:
                costs[name] = measure_task_memory(server, database)
            elif database and name == REPAIRS:
                costs[name] = count_repair_costs(server, database)
            elif database and name in COUNTED_TASKS:
                costs[name] = count_task_costs(COUNTED_TASKS[name], server, database)
            else:
                costs[name] = count_costs(COUNTED_WORKLOADS[name], server, database)
        return costs


def _get_tolerance(name: str) -> float:
    if name.startswith("memory_"):
        return MEMORY_TOLERANCE
    return WAL_TOLERANCE if name == "wal_bytes" else TOLERANCE


def _count(server: Server, setup: Work, work: Work) -> dict[str, float]:
    with server.client() as client:
        transport = RedisTransport(client, "gq:{guard:0}")
        meter = Meter(client)
        for _ in range(2):  # The first pass also loads scripts and opens connections.
            client.flushdb()
            prepared = setup(transport)
            meter.reset()
            first, before = _read_traffic(client), _read_traffic(client)
            work(prepared)
            after = _read_traffic(client)
            cost = meter.read()
        transport.close()
    # Subtract the traffic of INFO itself, measured between the first two readings.
    to_server, from_server = (
        round((end - start - (start - earlier)) / MESSAGES, 2)
        for earlier, start, end in zip(first, before, after, strict=True)
    )
    return {
        "scripts": round(cost.sent / MESSAGES, 4),
        "commands": round(cost.called / MESSAGES, 3),
        "bytes_to_server": to_server,
        "bytes_from_server": from_server,
    }


def _read_traffic(client: Any) -> tuple[int, int]:
    stats = client.info("stats")
    return stats["total_net_input_bytes"], stats["total_net_output_bytes"]


def _envelopes(groups: int = GROUPS, options: EnvelopeOptions | None = None) -> list[Envelope]:
    return [
        Envelope(f"{number:032x}", f"group-{number % groups:07d}", 0, BODY, options)
        for number in range(MESSAGES)
    ]


# Operations and their setup ----------------------------------------------------------------


def _empty(transport: RedisTransport) -> RedisTransport:
    return transport


def _filled(transport: RedisTransport, groups: int = GROUPS) -> RedisTransport:
    _publish_in_batches(500, transport, groups=groups)
    return transport


def _publish_in_batches(
    size: int,
    transport: RedisTransport,
    *,
    groups: int = GROUPS,
    options: EnvelopeOptions | None = None,
) -> None:
    envelopes = _envelopes(groups, options)
    for start in range(0, MESSAGES, size):
        transport.publish_envelopes(envelopes[start : start + size])


def _claims_and_acks(transport: RedisTransport) -> None:
    while lease := transport.claim("guard:1:abcd", VISIBILITY_SECONDS):
        transport.ack(lease)


def _claims_and_nacks(transport: RedisTransport) -> None:
    for _ in range(MESSAGES):
        lease = transport.claim("guard:1:abcd", VISIBILITY_SECONDS)
        assert lease is not None
        transport.nack(lease, error="boom")


OPERATIONS: dict[str, tuple[Work, Work]] = {
    "publish_one": (_empty, lambda t: _publish_in_batches(1, t)),
    "publish_by_100": (_empty, lambda t: _publish_in_batches(100, t)),
    "publish_by_100_of_one_group": (_empty, lambda t: _publish_in_batches(100, t, groups=1)),
    "publish_by_100_with_options": (
        _empty,
        lambda t: _publish_in_batches(100, t, options=EnvelopeOptions(expires_ms=3_600_000)),
    ),
    "schedule_by_100": (
        _empty,
        lambda t: _publish_in_batches(100, t, options=EnvelopeOptions(due="+3600000")),
    ),
    "fetch_of_1": (_filled, lambda t: drain(t, MESSAGES)),
    "fetch_of_16": (_filled, lambda t: drain(t, MESSAGES, want=16)),
    "fetch_of_64": (_filled, lambda t: drain(t, MESSAGES, want=64)),
    "fetch_of_16_in_batches_of_32": (
        lambda t: _filled(t, groups=16),
        lambda t: drain(t, MESSAGES, want=16, batch=32),
    ),
    "claim_then_ack": (_filled, _claims_and_acks),
    "claim_then_nack": (_filled, _claims_and_nacks),
}
NAMES = (*OPERATIONS, *COUNTED_WORKLOADS, *COUNTED_TASKS, TASK_MEMORY, REPAIRS, MODULES)


if __name__ == "__main__":
    sys.exit(main())
