"""Build benchmark reports and output them as text tables or JSON."""

from __future__ import annotations

import argparse
import datetime
import importlib.util
import json
import os
import platform
import statistics
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import redis

import groupqueue
from benchmarks.metrics import MILLISECONDS, Reading

Report = dict[str, Any]

FOLDER = Path(__file__).parents[1] / "build" / "benchmarks"


class Round(NamedTuple):
    """A reading, along with the baseline round-trip rate measured before and after it."""

    reading: Reading
    bare: float


class Comparison(NamedTuple):
    """Two measurements whose ratio is reported."""

    name: str
    numerator: str
    denominator: str


def add_options(parser: argparse.ArgumentParser, name: str, *, rounds: bool = True) -> None:
    """Add the options that set the size of a run and the path of its report."""
    parser.add_argument("--scale", type=float, default=1.0, help="load factor (default: 1.0)")
    parser.add_argument(
        "--output", type=Path, default=FOLDER / f"{name}.json", help="the JSON file to write"
    )
    if rounds:
        parser.add_argument("--rounds", type=int, default=3, help="number of rounds (default: 3)")


def build(
    rounds: Sequence[Round],
    comparisons: Iterable[Comparison],
    *,
    server: Mapping[str, str],
    scale: float,
) -> Report:
    """Return the JSON-serializable report."""
    by_name: dict[str, list[Round]] = {}
    for entry in rounds:
        by_name.setdefault(entry.reading.name, []).append(entry)
    figures = {name: _summarize(entries) for name, entries in by_name.items()}
    return heading(server) | {
        "scale": scale,
        "figures": figures,
        "comparisons": {
            comparison.name: _compare(
                figures[comparison.numerator], figures[comparison.denominator]
            )
            for comparison in comparisons
            if comparison.numerator in by_name and comparison.denominator in by_name
        },
    }


def heading(server: Mapping[str, str]) -> Report:
    """Return the fields common to all reports: version, date, machine and server."""
    return {
        "groupqueue": groupqueue.__version__,
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "machine": describe_machine(),
        "server": dict(server),
    }


def describe_machine() -> dict[str, Any]:
    """Describe the hardware and software, without any identifying details."""
    return {
        "cores": os.cpu_count(),
        "system": f"{platform.system()} {platform.machine()}",
        "python": platform.python_version(),
        "redis_py": redis.__version__,
        "hiredis": importlib.util.find_spec("hiredis") is not None,
        "load_average_at_the_end": round(os.getloadavg()[0], 2),
    }


def write(report: Report, path: Path) -> None:
    """Write a report as JSON."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(report, indent=2, ensure_ascii=False) + "\n")


def headline(report: Report) -> str:
    """Return a one-line summary of the versions, the server and the machine."""
    machine, server = report["machine"], report["server"]
    parser = "with" if machine["hiredis"] else "without"
    return (
        f"groupqueue {report['groupqueue']} · {server['name']} {server['version']} over"
        f" {server['reach']}, persistence: {server['persistence']} · Python {machine['python']},"
        f" redis-py {machine['redis_py']} {parser} hiredis · {machine['cores']} cores"
    )


def format_table(report: Report) -> str:
    """Format the results as a text table."""
    header = (
        "benchmark",
        "median",
        "unit",
        "range",
        "bare/s",
        "vs bare",
        "µs",
        "sent/called",
    )
    rows = [header, *(_row(name, figure) for name, figure in report["figures"].items())]
    rows += [
        (
            name,
            f"{values['value']:.2f}",
            "ratio",
            _format_range(values["rounds"], 2),
            "",
            "",
            "",
            "",
        )
        for name, values in report["comparisons"].items()
    ]
    return format_rows(rows, left=(0, 2))


def format_rows(rows: Sequence[Sequence[str]], *, left: Sequence[int]) -> str:
    """Format rows as a table with a header row. The columns in `left` are left-aligned."""
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    lines = [
        "  ".join(
            cell.ljust(width) if column in left else cell.rjust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in rows
    ]
    lines.insert(1, "─" * max(len(line) for line in lines))
    return "\n".join(lines)


def format_markdown(rows: Sequence[Sequence[str]], *, without: Sequence[str] = ()) -> str:
    """Format rows as a Markdown table with a header row, omitting the columns named `without`."""
    columns = [index for index, heading in enumerate(rows[0]) if heading not in without]
    rows = [[row[index] for index in columns] for row in rows]
    header, *body = (f"| {' | '.join(row)} |" for row in rows)
    return "\n".join([header, "|" + "---|" * len(rows[0]), *body])


def format_number(value: float, digits: int = 0) -> str:
    """Format a number with `digits` decimal places, and large ones to three significant digits."""
    return f"{float(f'{value:.3g}') if abs(value) >= 1000 else value:,.{digits}f}"


def format_median(rounds: Sequence[float], digits: int = 0) -> str:
    return format_number(statistics.median(rounds), digits)


def format_spread(rounds: Sequence[float], digits: int = 0) -> str:
    """Format the median of the rounds, followed by their range unless they agree."""
    low, high = (format_number(value, digits) for value in (min(rounds), max(rounds)))
    median = format_median(rounds, digits)
    return median if low == high else f"{median} ({low}\N{EN DASH}{high})"


def format_ratio(rates: Sequence[float], baseline_rates: Sequence[float]) -> str:
    """Format a median rate divided by the baseline's, so that above 1 always means faster."""
    return f"{statistics.median(rates) / statistics.median(baseline_rates):.2f}"


LEGEND = """\
bare/s: redis-py round trips to an empty script with the same arguments, measured before and after.
vs bare: the rate divided by bare/s, or the duration expressed in bare round trips.
µs: server time in scripts per message. sent/called: client and script commands per message.
Other load on the machine affects the ratios less than the absolute values."""


def _summarize(entries: Sequence[Round]) -> dict[str, Any]:
    unit = entries[0].reading.unit
    values = _values(entry.reading.value for entry in entries)
    bare = _values(entry.bare for entry in entries)
    costs = [
        entry.reading.cost.per(entry.reading.messages) for entry in entries if entry.reading.cost
    ]
    return {
        "unit": unit,
        **values,
        "bare_round_trips_per_second": bare,
        "ratio_to_bare": _ratio_to_bare(values["median"], unit, bare["median"]),
        "cost_per_message": {
            key: round(statistics.median(cost[key] for cost in costs), 3) for key in costs[0]
        }
        if costs
        else None,
    }


def _compare(first: Mapping[str, Any], second: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ratio of two figures' medians, and their ratio in each round."""
    pairs = zip(first["rounds"], second["rounds"], strict=True)
    return {
        "value": round(first["median"] / second["median"], 3),
        "rounds": [round(numerator / denominator, 3) for numerator, denominator in pairs],
    }


def _ratio_to_bare(value: float, unit: str, bare: float) -> float | None:
    if unit == MILLISECONDS:
        return round(value / 1000 * bare, 3)
    return round(value / bare, 3) if unit.endswith("/s") and unit != "commands/s" else None


def _values(values: Iterable[float]) -> dict[str, Any]:
    rounds = [round(value, 3) for value in values]
    return {"rounds": rounds, "median": round(statistics.median(rounds), 3)}


def _row(name: str, figure: Mapping[str, Any]) -> tuple[str, ...]:
    digits = 0 if figure["median"] >= 100 else 2
    cost, ratio = figure["cost_per_message"], figure["ratio_to_bare"]
    return (
        name,
        f"{figure['median']:,.{digits}f}",
        figure["unit"],
        _format_range(figure["rounds"], digits),
        f"{figure['bare_round_trips_per_second']['median']:,.0f}",
        "" if ratio is None else f"{ratio:.2f}",
        f"{cost['server_microseconds']:.1f}" if cost else "",
        f"{cost['commands_sent']:.2f}/{cost['commands_called_by_scripts']:.1f}" if cost else "",
    )


def _format_range(rounds: Sequence[float], digits: int) -> str:
    return f"{min(rounds):,.{digits}f} to {max(rounds):,.{digits}f}"
