"""Benchmark groupqueue and other queues, print a table and write a JSON report and a chart.

The queues being compared are called peers. The first run installs their packages into .venv.peers.
"""

from __future__ import annotations

import argparse
import fnmatch
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks import report
from benchmarks.metrics import new_bench
from benchmarks.peers import chart, results
from benchmarks.peers.catalogue import OURS, PEERS, Peer
from benchmarks.peers.environments import Environment, Unavailable, prepare
from benchmarks.peers.measurement import measure
from benchmarks.server import add_server_options, temporary_server

FOLDER = Path(__file__).parents[1]


def main(arguments: Sequence[str] | None = None) -> None:
    options = build_parser().parse_args(arguments)
    peers = select_peers(options.only)
    environments = {peer: _try_prepare(peer) for peer in peers}
    available = [
        (peer, environment)
        for peer, environment in environments.items()
        if isinstance(environment, Environment)
    ]
    with temporary_server(options.server, options.connect) as server:
        bench = new_bench(server, scale=options.scale)
        include_groupqueue = any(peer.name == OURS for peer, _ in available)
        measured = measure(
            bench,
            available,
            rounds=options.rounds,
            seconds=options.minutes * 60,
            include_groupqueue=include_groupqueue,
        )
        result = results.build(
            measured,
            environments=environments,
            server=server.describe(),
            scale=options.scale,
        )
    report.write(result, options.output)
    options.output.with_suffix(".svg").write_text(chart.svg(result))
    print(report.headline(result), results.format_table(result), results.LEGEND, sep="\n\n")
    if include_groupqueue:
        print(f"\ngroupqueue only:\n{results.format_groupqueue_table(result)}")
    for failure in results.describe_failures(result):
        print(failure, file=sys.stderr)


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds (default: 3)")
    parser.add_argument(
        "--minutes",
        type=float,
        default=14.0,
        help="skip further rounds that would exceed this time limit (default: 14)",
    )
    parser.add_argument("--scale", type=float, default=1.0, help="load factor (default: 1.0)")
    parser.add_argument(
        "--only",
        action="append",
        metavar="PATTERN",
        help="peers to measure, such as 'group*'; may be given several times",
    )
    add_server_options(parser)
    parser.add_argument(
        "--output",
        type=Path,
        default=FOLDER / "peers.json",
        help="the JSON file to write; the chart is written beside it as .svg",
    )
    return parser


def select_peers(patterns: Sequence[str] | None) -> list[Peer]:
    """Return the peers whose names match any of the patterns, ignoring case."""
    peers = [
        peer
        for peer in PEERS
        if not patterns
        or any(fnmatch.fnmatch(peer.name.lower(), pattern.lower()) for pattern in patterns)
    ]
    if not peers:
        names = ", ".join(peer.name for peer in PEERS)
        raise SystemExit(f"--only {' '.join(patterns or ())} matches no peer; choose from {names}")
    return peers


def _try_prepare(peer: Peer) -> Environment | str:
    try:
        return prepare(peer)
    except Unavailable as error:
        print(f"Skipping {peer.name}: it {error}", file=sys.stderr)
        return str(error)


if __name__ == "__main__":
    main()
