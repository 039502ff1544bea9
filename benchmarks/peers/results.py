"""Build and format the report of the peer comparison."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from benchmarks import report
from benchmarks.metrics import MESSAGES_PER_SECOND
from benchmarks.peers.catalogue import OURS, Peer
from benchmarks.peers.environments import Environment
from benchmarks.peers.measurement import FIGURES, PAYLOADS, Failure, Reading, Results
from benchmarks.report import Report

HEADINGS = {
    "handled_1": "Handled per second",
    "handled_16": "At concurrency 16",
    "published_1": "Published per second",
    "published_100": "At 100 per call",
}
DESCRIPTIONS = {
    "flights": "27,000 rows of the demo's flights, each a dictionary of ten strings",
    "small": "27,000 strings of 13 bytes",
    "groups": "1,000, assigned round-robin, for peers that support groups",
    "handled_1": "one process, a handler that only counts; timed from the first to the last message"
    " after the warm-up, inside the handler, with a constant backlog",
    "handled_16": "the same with 16 at a time in the process",
    "published_1": "one message per call, by one client; each is awaited",
    "published_100": "100 messages at a time, using the peer's bulk API",
    "limit": "a case ends at its message limit or time limit, whichever comes first",
}


def build(
    measured: Results,
    *,
    environments: Mapping[Peer, Environment | str],
    server: Mapping[str, str],
    scale: float,
) -> Report:
    """Return the JSON-serializable report.

    For a peer that could not be installed, `environments` holds the reason as a string.
    """
    return report.heading(server) | {
        "rounds": measured.rounds,
        "scale": scale,
        "work": DESCRIPTIONS,
        "bare_round_trips_per_second": _bare(measured.readings),
        "peers": {
            peer.name: _describe_peer(peer, environment, measured.settings, measured.failures)
            for peer, environment in environments.items()
        },
        "figures": {
            payload: {
                figure: _compare_peers(
                    [
                        reading
                        for reading in measured.readings
                        if (reading.payload, reading.figure) == (payload, figure)
                    ]
                )
                for figure in FIGURES
            }
            for payload in PAYLOADS
        },
    }


def _describe_peer(
    peer: Peer,
    environment: Environment | str,
    settings: Mapping[str, Sequence[str]],
    failures: Iterable[Failure],
) -> dict[str, Any]:
    is_available = isinstance(environment, Environment)
    return {
        "acknowledges": peer.acknowledges,
        "because": peer.mechanism,
        "groups": peer.has_groups,
        "versions": environment.versions if is_available else {},
        "settings": list(settings.get(peer.name, ()))
        + [f"{name}: {value}" for name, value in peer.options],
        "not_measured": None if is_available else environment,
        "failures": [failure._asdict() for failure in failures if failure.peer == peer.name],
    }


def _bare(readings: Sequence[Reading]) -> dict[str, Any] | None:
    values = [reading.bare for reading in readings]
    if not values:
        return None
    return {
        "median": round(statistics.median(values)),
        "from": round(min(values)),
        "to": round(max(values)),
    }


def _compare_peers(readings: Sequence[Reading]) -> dict[str, dict[str, Any]]:
    by_peer: dict[str, list[Reading]] = {}
    for reading in readings:
        by_peer.setdefault(reading.peer, []).append(reading)
    ours = by_peer.get(OURS, [])
    return {peer: _summarize(entries, ours) for peer, entries in by_peer.items()}


def _summarize(readings: Sequence[Reading], ours: Sequence[Reading]) -> dict[str, Any]:
    return {
        "unit": MESSAGES_PER_SECOND,
        "median": round(statistics.median(reading.per_second for reading in readings), 1),
        "rounds": [round(reading.per_second, 1) for reading in readings],
        "messages": [reading.messages for reading in readings],
        "cpu_microseconds_per_message": round(
            statistics.median(reading.cpu_microseconds for reading in readings), 1
        ),
        "ratio_to_bare": ratio(readings, [reading.bare for reading in readings]),
        "ratio_to_groupqueue": ratio(readings, [reading.per_second for reading in ours]),
    }


def ratio(readings: Sequence[Reading], others: Sequence[float]) -> float | None:
    """Return the median rate divided by the median of `others`, or None without others."""
    rates = [reading.per_second for reading in readings]
    return round(statistics.median(rates) / statistics.median(others), 3) if others else None


# Text output -----------------------------------------------------------------------------


def format_table(result: Report, payload: str) -> str:
    """Format one payload's rates as a Markdown table."""
    rows = [["Queue", "Acknowledges", *(HEADINGS[figure] for figure in FIGURES)]]
    for name, peer in result["peers"].items():
        figures = [result["figures"][payload][figure].get(name) for figure in FIGURES]
        cells = [report.format_spread(figure["rounds"]) if figure else "" for figure in figures]
        rows.append([name.replace("--batch 32", "`--batch 32`"), peer["acknowledges"], *cells])
    return report.format_markdown(rows)


def describe_failures(result: Report) -> list[str]:
    """Describe each skipped peer and failed case."""
    lines = []
    for name, peer in result["peers"].items():
        if peer["not_measured"]:
            lines.append(f"{name} was not measured: it {peer['not_measured']}")
        lines += [
            f"{name}, {failure['figure']} ({failure['payload']}): {failure['reason']}"
            for failure in peer["failures"]
        ]
    return lines


LEGEND = """\
Figures are messages per second: the median of the rounds, and their range in parentheses.
A cell is empty if the case is unsupported or failed.
The JSON report also has each peer's configuration and CPU time per message."""
