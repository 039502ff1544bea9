"""Benchmark groupqueue and other queues, print tables and write a JSON report.

The queues being compared are called peers. The first run installs their packages into .venv.peers.
"""

from __future__ import annotations

import argparse
import fnmatch
import sys
from collections.abc import Sequence

from benchmarks import report
from benchmarks.metrics import new_bench
from benchmarks.peers import results
from benchmarks.peers.catalogue import PEERS, Peer
from benchmarks.peers.environments import Environment, Unavailable, prepare
from benchmarks.peers.measurement import PAYLOADS, measure
from benchmarks.server import add_server_options, temporary_server


def main(arguments: Sequence[str] | None = None) -> int:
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
        measured = measure(bench, available, rounds=options.rounds, payloads=options.payloads)
        result = results.build(
            measured,
            environments=environments,
            server=server.describe(),
            scale=options.scale,
        )
    tables = {payload: results.format_table(result, payload) for payload in options.payloads}
    failures = results.describe_failures(result)
    manual = {"peers": tables[options.payloads[0]]}
    report.write(result | {"tables": manual, "failures": failures}, options.output)
    texts = (f"{name}: {results.DESCRIPTIONS[name]}\n\n{table}" for name, table in tables.items())
    print(report.headline(result), *texts, results.LEGEND, sep="\n\n")
    for failure in failures:
        print(failure, file=sys.stderr)
    return int(bool(measured.failures))


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers", description=__doc__)
    report.add_options(parser, "peers")
    parser.add_argument("--payloads", nargs="+", choices=PAYLOADS, default=PAYLOADS)
    parser.add_argument(
        "--only",
        action="append",
        metavar="PATTERN",
        help="peers to measure, such as 'group*'; may be given several times",
    )
    add_server_options(parser)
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
    sys.exit(main())
