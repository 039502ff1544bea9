"""Format the manual's tables of a shard's capacity and an idle worker's latency."""

from __future__ import annotations

from benchmarks.report import Report, format_markdown

# The benchmarks for each publish size and fetch size.
COMBINATIONS = {
    ("1", "1"): ("publish_one", "turn_want_1"),
    ("1", "16"): ("publish_one", "turn_want_16"),
    ("100", "16"): ("publish_by_100", "turn_want_16"),
    ("100", "16 leases of 32"): ("publish_by_100", "turn_of_batches"),
}
LATENCIES = {
    "bare_round_trip_after_a_pause": "Round trip to Redis (ms)",
    "wake_up_p50": "Publish to handler, median (ms)",
    "wake_up_p99": "p99 (ms)",
    "idle_worker_commands": "Commands per second when idle",
}
TIMINGS = sorted({name for names in COMBINATIONS.values() for name in names})
BENCHMARKS = (*TIMINGS, "idle_worker")
"""The benchmarks that the tables need."""


def format_tables(result: Report) -> dict[str, str]:
    """Return the tables by name, or none if the report lacks some of their figures."""
    figures = result["figures"]
    if not figures.keys() >= {*TIMINGS, *LATENCIES}:
        return {}
    capacity = [["Publish size", "Fetch size", "Server µs per message", "Messages per second"]]
    for sizes, names in COMBINATIONS.items():
        costs = (figures[name]["cost_per_message"]["server_microseconds"] for name in names)
        total_us = round(sum(costs), 1)
        capacity.append([*sizes, f"{total_us:.1f}", f"{round(1e6 / total_us, -2):,.0f}"])
    latency = [[*LATENCIES.values()], [f"{figures[name]['median']:.2f}" for name in LATENCIES]]
    return {"capacity": format_markdown(capacity), "latency": format_markdown(latency)}
