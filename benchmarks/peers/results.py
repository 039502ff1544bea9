"""Build and format the report of the peer comparison."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from benchmarks import report, workers
from benchmarks.metrics import MESSAGES_PER_SECOND
from benchmarks.peers.catalogue import OURS, Peer
from benchmarks.peers.environments import Environment
from benchmarks.peers.measurement import FIGURES, PAYLOADS, Failure, Reading, Results
from benchmarks.report import Report

TITLES = {
    "handled_1": "handled, 1 at a time",
    "handled_16": "handled, 16 at a time",
    "published_1": "published one by one",
    "published_100": "published in batches of 100",
}
HEADINGS = {
    "handled_1": "Handled, concurrency 1",
    "handled_16": "Concurrency 16",
    "published_1": "Published singly",
    "published_100": "100 per call",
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
    ours = report.build(measured.ours, workers.PROCESS_COMPARISONS, server=server, scale=scale)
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
        "groupqueue_alone": {key: ours[key] for key in ("figures", "comparisons")},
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
        "groupqueue_to_it": ratio(ours, [reading.per_second for reading in readings]),
    }


def ratio(readings: Sequence[Reading], others: Sequence[float]) -> float | None:
    """Return the median of the per-round ratios, or None if a round's result is missing.

    Comparing within a round cancels out changes in machine load.
    """
    if not readings or len(readings) != len(others):
        return None
    ratios = [reading.per_second / other for reading, other in zip(readings, others, strict=True)]
    return round(statistics.median(ratios), 3)


# Text output -----------------------------------------------------------------------------


def format_table(result: Report) -> str:
    """Format the results as one Markdown table per payload."""
    return "\n\n".join(
        f"{payload}: {DESCRIPTIONS[payload]}\n\n{format_payload_table(result, payload)}"
        for payload in PAYLOADS
    )


def format_payload_table(result: Report, payload: str) -> str:
    """Format one payload's results as they appear in docs/reference/performance.md."""
    header = ["Queue", "Acknowledges"]
    for figure in FIGURES:
        header += [HEADINGS[figure], "Ratio"]
    rows = [header]
    for name, peer in result["peers"].items():
        row = [name.replace("--batch 32", "`--batch 32`"), peer["acknowledges"]]
        for figure in FIGURES:
            row += _cells(result["figures"][payload][figure].get(name), is_reference=name == OURS)
        rows.append(row)
    return report.format_markdown(rows)


def _cells(figure: Mapping[str, Any] | None, *, is_reference: bool) -> list[str]:
    if figure is None:
        return ["", ""]
    speedup = figure["groupqueue_to_it"]
    if is_reference or speedup is None:
        return [f"{figure['median']:,.0f}", ""]
    return [f"{figure['median']:,.0f}", f"{speedup:.{2 if speedup < 2 else 1}f}"]


def format_groupqueue_table(result: Report) -> str:
    """Format the benchmarks that apply only to groupqueue."""
    return report.format_table(result["groupqueue_alone"])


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
Rates are median messages per second. A cell is empty if the case is unsupported or failed.
Ratio: groupqueue's rate divided by the peer's, as a median over the rounds.
The JSON report also has each peer's configuration and CPU time per message."""
