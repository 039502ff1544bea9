"""Compare the workloads with their baselines and goals, and format them as a Markdown table."""

from __future__ import annotations

from collections.abc import Sequence

from benchmarks import report
from benchmarks.goals import Goal
from benchmarks.report import Comparison, Report
from benchmarks.workloads.catalogue import WORKLOADS, Workload

HEADER = ("Workload", "Messages per second", "Worker µs", "Threads", "Baseline", "Ratio", "Goal")
NOT_IN_MANUAL = ("Threads", "Goal")
_TITLES = {workload.name: workload.title for workload in WORKLOADS}


def get_comparisons(workloads: Sequence[Workload]) -> list[Comparison]:
    return [
        Comparison(
            f"{workload.name}_ratio",
            workload.name,
            f"{workload.name}_baseline" if workload.wait_seconds else workload.baseline,
        )
        for workload in workloads
        if workload.baseline
    ]


def get_goals(workload: Workload) -> dict[Goal, str]:
    """Return a workload's goals and their descriptions."""
    name, goals = workload.name, {}
    if ratio := workload.min_ratio:
        goals[Goal(f"{name}_ratio", ratio, is_minimum=True)] = f"{ratio:g}"
    if threads := workload.max_threads:
        goals[Goal(f"{name}_threads", threads)] = f"under {threads + 1} threads"
    return goals


def format_tables(
    result: Report, workloads: Sequence[Workload], *, without: Sequence[str] = ()
) -> dict[str, str]:
    """Return a table of the workloads without a database, and one of those with a database."""
    rows: dict[str, list[Sequence[str]]] = {}
    for workload in workloads:
        name = "inserts" if workload.uses_database else "workloads"
        rows.setdefault(name, [HEADER]).append(_row(result, workload))
    return {name: report.format_markdown(table, without=without) for name, table in rows.items()}


def _row(result: Report, workload: Workload) -> list[str]:
    rates, cpu, threads = (
        result["figures"][workload.name + suffix]["rounds"] for suffix in ("", "_cpu", "_threads")
    )
    comparison = ["", ""]
    if workload.baseline:
        title = _TITLES[workload.baseline]
        if workload.wait_seconds:
            calculated = result["figures"][f"{workload.name}_baseline"]["rounds"]
            title = f"{report.format_median(calculated)}, calculated with the wait"
        comparison = [title, f"{result['comparisons'][f'{workload.name}_ratio']['value']:.2f}"]
    goals = ", ".join(
        text if result["goals"][goal.name]["met"] else f"{text} (missed)"
        for goal, text in get_goals(workload).items()
    )
    costs = (report.format_median(rounds) for rounds in (cpu, threads))
    return [workload.title, report.format_spread(rates), *costs, *comparison, goals]
