"""Format the manual's table of an idle worker's latency."""

from __future__ import annotations

from benchmarks.report import Report, format_markdown, format_spread

HEADINGS = {
    "bare_round_trip_after_a_pause": "Round trip to Redis (ms)",
    "wake_up_p50": "Publish to handler, median (ms)",
    "wake_up_p99": "p99 (ms)",
    "idle_worker_commands": "Commands per second when idle",
}


def format_tables(result: Report) -> dict[str, str]:
    """Return the table by name, or nothing if the report lacks its figures."""
    figures = result["figures"]
    if not figures.keys() >= HEADINGS.keys():
        return {}
    cells = [format_spread(figures[name]["rounds"], 1) for name in HEADINGS]
    return {"latency": format_markdown([[*HEADINGS.values()], cells])}
