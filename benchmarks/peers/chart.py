"""Render the comparison as an SVG chart with one panel per benchmark and two bars per peer."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple
from xml.sax.saxutils import escape

from benchmarks.peers.catalogue import OURS
from benchmarks.peers.measurement import FIGURES, PAYLOADS
from benchmarks.peers.results import TITLES
from benchmarks.report import Report

PANEL_WIDTH, GAP = 470, 40
NAME_WIDTH, VALUE_WIDTH = 180, 96
BAR, ROW = 8, 24
TOP, PANEL_HEAD, MARGIN = 74, 28, 16
COLUMNS = 2

# Supports both light and dark colour schemes.
STYLE = """\
text { font: 12px system-ui, sans-serif; fill: #1f2328 }
.title { font-size: 16px; font-weight: 600 }
.panel { font-weight: 600 }
.quiet, .value { fill: #656d76; font-size: 11px }
.ours { font-weight: 600 }
.page { fill: #ffffff }
.flights { fill: #8c959f }
.small { fill: #c8ced5 }
.flights.ours { fill: #0b7285 }
.small.ours { fill: #66b5c4 }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 }
  .quiet, .value { fill: #9198a1 }
  .page { fill: #0d1117 }
  .flights { fill: #7d8590 }
  .small { fill: #444c56 }
  .flights.ours { fill: #3bc9db }
  .small.ours { fill: #1b7f8f }
}"""


class Bars(NamedTuple):
    """A peer's results in one panel of the chart."""

    name: str
    is_ours: bool
    values: dict[str, float]
    """Messages per second by payload."""


def svg(report: Report) -> str:
    """Render a report as SVG."""
    panels = [(TITLES[figure], bars(report, figure)) for figure in FIGURES]
    heights = [PANEL_HEAD + ROW * len(rows) for _, rows in panels]
    tallest = [max(heights[start : start + COLUMNS]) for start in range(0, len(panels), COLUMNS)]
    width = 2 * MARGIN + COLUMNS * PANEL_WIDTH + (COLUMNS - 1) * GAP
    height = TOP + sum(tallest) + GAP * (len(tallest) - 1) + 2 * MARGIN
    parts = list(_header(report, width, height))
    for number, (title, rows) in enumerate(panels):
        line, column = divmod(number, COLUMNS)
        x = MARGIN + column * (PANEL_WIDTH + GAP)
        y = TOP + sum(tallest[:line]) + line * GAP
        parts += [f'<g transform="translate({x} {y})">', *_panel(title, rows), "</g>"]
    return "\n".join([*parts, "</svg>"]) + "\n"


def bars(report: Report, figure: str) -> list[Bars]:
    """Return the bars of one panel, fastest first. The first payload's results set the order."""
    values: dict[str, dict[str, float]] = {}
    for payload in PAYLOADS:
        for name, entry in report["figures"][payload][figure].items():
            values.setdefault(name, {})[payload] = entry["median"]
    marks = {name: MARKS[peer["acknowledges"]] for name, peer in report["peers"].items()}
    rows = [
        Bars(name + marks[name], name.startswith(OURS), by_payload)
        for name, by_payload in values.items()
    ]
    return sorted(
        rows, key=lambda row: [row.values.get(payload, 0) for payload in PAYLOADS], reverse=True
    )


MARKS = {"after handling": "", "partly": " *", "before handling": " **"}


def _header(report: Report, width: int, height: int) -> Iterator[str]:
    machine, server, bare = (
        report[key] for key in ("machine", "server", "bare_round_trips_per_second")
    )
    limit = f", {bare['median']:,} bare EVALSHA round trips/s" if bare else ""
    yield (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}"'
        f' viewBox="0 0 {width} {height}" role="img">'
    )
    yield "<title>Messages per second of groupqueue and other queues</title>"
    yield f"<style>{STYLE}</style>"
    yield f'<rect class="page" width="{width}" height="{height}"/>'
    yield _text(MARGIN, 26, "Messages per second, higher is better", "title")
    yield _text(
        MARGIN,
        44,
        f"{server['name']} {server['version']} over {server['reach']}, {machine['cores']} cores,"
        f" median values, rounds: {report['rounds']}{limit}.",
        "quiet",
    )
    yield _text(
        MARGIN,
        60,
        "Upper bar: one flight record; lower bar: 13 bytes."
        " Acknowledged after handling, except: * partly, ** before handling.",
        "quiet",
    )


def _panel(title: str, rows: list[Bars]) -> Iterator[str]:
    yield _text(0, 14, title, "panel")
    longest = max((max(row.values.values()) for row in rows), default=1)
    max_length = PANEL_WIDTH - NAME_WIDTH - VALUE_WIDTH
    for number, row in enumerate(rows):
        y = PANEL_HEAD + number * ROW
        ours = " ours" if row.is_ours else ""
        yield _text(NAME_WIDTH - 8, y + 12, row.name, f"name{ours}", anchor="end")
        for line, payload in enumerate(PAYLOADS):
            if (value := row.values.get(payload)) is not None:
                length = value / longest * max_length
                yield (
                    f'<rect class="{payload}{ours}" x="{NAME_WIDTH}" y="{y + line * BAR}"'
                    f' width="{length:.1f}" height="{BAR}"/>'
                )
        end = NAME_WIDTH + max(row.values.values()) / longest * max_length
        yield _text(end + 5, y + 12, _values_text(row), "value")


def _values_text(row: Bars) -> str:
    return " · ".join(f"{row.values[name]:,.0f}" for name in PAYLOADS if name in row.values)


def _text(x: float, y: float, text: str, kind: str, *, anchor: str = "start") -> str:
    position = f'x="{x:.1f}" y="{y:.1f}"'
    return f'<text class="{kind}" {position} text-anchor="{anchor}">{escape(text)}</text>'
