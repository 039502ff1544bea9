"""Measure how long groups wait when they compete with busier groups.

The scenarios cover large backlogs, a stream of new groups and competing tiers, and run on a
temporary server. See benchmarks/fairness_simulation.py.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import sys
from collections.abc import Iterable, Sequence
from contextlib import closing
from typing import Any

from benchmarks import report
from benchmarks.fairness_simulation import Arrivals, Scenario, Wait, simulate
from benchmarks.server import Server, add_server_options, temporary_server
from groupqueue.core.keys import shard_prefix
from groupqueue.core.messages import TIERS
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.options import WorkerOptions

StatsByClass = dict[str, dict[str, Any]]

FLOODING_GROUPS = 20
# Use more groups than simulated workers, so that any one tier can keep all workers busy.
GROUPS_PER_TIER = 6
FETCHES = 2000
WORKERS = 4
SERVICE_MS = 8.0


def main(arguments: Sequence[str] | None = None) -> None:
    options = build_parser().parse_args(arguments)
    with temporary_server(options.server, options.connect) as server:
        result = report.heading(server.describe()) | {
            "fetches": options.fetches,
            "workers": options.workers,
            "service_ms": options.service_ms,
            "scenarios": {
                scenario.name: run_scenario(server, scenario, options) for scenario in scenarios()
            },
        }
    if options.json:
        print(json.dumps(result, indent=2, ensure_ascii=False))
    else:
        print(report.headline(result), format_table(result), LEGEND, sep="\n\n")


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.fairness", description=__doc__)
    parser.add_argument(
        "--fetches", type=int, default=FETCHES, help=f"fetches per scenario (default: {FETCHES})"
    )
    parser.add_argument(
        "--workers", type=int, default=WORKERS, help=f"simulated workers (default: {WORKERS})"
    )
    parser.add_argument(
        "--service-ms",
        type=float,
        default=SERVICE_MS,
        help=f"handler time per message (default: {SERVICE_MS:g})",
    )
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    add_server_options(parser)
    return parser


def run_scenario(server: Server, scenario: Scenario, options: argparse.Namespace) -> StatsByClass:
    """Simulate a scenario on its own shard and return the statistics for each class of groups."""
    print(f"simulating {scenario.name}", file=sys.stderr)
    prefix = shard_prefix(scenario.name)
    with closing(RedisTransport(server.client(), prefix, arrival=scenario.arrival)) as transport:
        waits = simulate(
            transport,
            scenario,
            fetches=options.fetches,
            workers=options.workers,
            service_seconds=options.service_ms / 1000,
        )
    return by_class(waits)


# Scenarios -----------------------------------------------------------------------------


def scenarios() -> list[Scenario]:
    """Return all scenarios in the order in which they are simulated."""
    return [
        flood(),
        fresh("fair"),
        fresh("front"),
        *(tiers(f"tiers_share_{share:g}", priority_share=share) for share in (0, 0.8, 1)),
        tiers("tiers_high_ratio_0.8_from_3", high_ratio=0.8, priority_threshold=3),
    ]


def flood() -> Scenario:
    """Return a scenario in which a mostly idle group competes with backlogged groups."""
    return Scenario(
        name="flood",
        backlogged={f"flood-{number:02}": 0 for number in range(FLOODING_GROUPS)},
        arrivals=_occasional_arrivals,
    )


def fresh(arrival: str) -> Scenario:
    """Return a scenario in which a stream of new groups competes with a backlogged group."""
    return Scenario(
        name=f"fresh_{arrival}",
        backlogged={"backlogged-0": 0},
        arrivals=_new_group_arrivals,
        arrival=arrival,
    )


def tiers(
    name: str,
    *,
    priority_share: float | None = None,
    high_ratio: float | None = None,
    priority_threshold: int | None = None,
) -> Scenario:
    """Return a scenario with permanently backlogged groups in every tier."""
    return Scenario(
        name=name,
        backlogged={
            f"tier{tier}-{number}": tier
            for tier in reversed(TIERS)
            for number in range(GROUPS_PER_TIER)
        },
        arrivals=_no_arrivals,
        options=WorkerOptions(
            queues=("default",),
            priority_share=priority_share,
            high_ratio=high_ratio,
            priority_threshold=priority_threshold,
        ),
    )


def _occasional_arrivals(rng: random.Random) -> Arrivals:
    while True:
        # The interval exceeds one round, so no message waits for the previous one to finish.
        for _ in range(rng.randint(FLOODING_GROUPS + 10, FLOODING_GROUPS + 30)):
            yield ()
        yield ("light-0",)


def _new_group_arrivals(rng: random.Random) -> Arrivals:
    number = 0
    while True:
        # Use random names, because groups with equal timestamps are claimed in name order.
        yield (f"fresh-{rng.getrandbits(32):08x}.{number}",)
        number += 1


def _no_arrivals(_: random.Random) -> Arrivals:
    while True:
        yield ()


# The report ----------------------------------------------------------------------------


def by_class(waits: Sequence[Wait]) -> StatsByClass:
    """Return JSON-serializable wait statistics for each class of groups."""
    claims = sum(wait.is_finished for wait in waits)
    kinds = sorted({wait.kind for wait in waits}, reverse=True)
    return {
        kind: _summarize([wait for wait in waits if wait.kind == kind], claims) for kind in kinds
    }


def _summarize(waits: Sequence[Wait], claims: int) -> dict[str, Any]:
    claimed = sum(wait.is_finished for wait in waits)
    milliseconds = [wait.seconds * 1000 for wait in waits]
    longest = max(waits, key=lambda wait: wait.claims)
    return {
        "claimed": claimed,
        "share": round(claimed / claims, 4),
        "mean_claims": round(statistics.mean(wait.claims for wait in waits), 2),
        "p99_claims": _p99(wait.claims for wait in waits),
        "longest_claims": longest.claims,
        "longest_is_over": longest.is_finished,
        "p99_rounds": round(_p99(wait.rounds for wait in waits), 2),
        "mean_ms": round(statistics.mean(milliseconds), 2),
        "p99_ms": round(_p99(milliseconds), 2),
    }


def _p99(values: Iterable[float]) -> float:
    ordered = sorted(values)
    return ordered[int(len(ordered) * 0.99)]


def format_table(result: report.Report) -> str:
    """Format the report as a text table."""
    header = ["scenario", "class", "claimed", "share", "mean", "p99", "longest", "rounds"]
    rows = [[*header, "mean ms", "p99 ms"]]
    for name, kinds in result["scenarios"].items():
        rows += [[name, kind, *_cells(stats)] for kind, stats in kinds.items()]
    return report.format_rows(rows, left=(0, 1))


def _cells(stats: dict[str, Any]) -> list[str]:
    longest = f"{'' if stats['longest_is_over'] else '≥'}{stats['longest_claims']}"
    return [
        f"{stats['claimed']}",
        f"{stats['share']:.1%}",
        *(f"{stats[key]:.0f}" for key in ("mean_claims", "p99_claims")),
        longest,
        f"{stats['p99_rounds']:.1f}",
        *(f"{stats[key]:.0f}" for key in ("mean_ms", "p99_ms")),
    ]


LEGEND = """\
claimed, share: the number and share of claims that went to this class of groups.
mean, p99, longest: the wait from becoming due to being claimed, counted in claims. These
  values are the same on every machine.
rounds: the p99 of each wait divided by the number of groups waiting when it began. A fair wait
  is 1 round among equal groups, or 1 / (1 - PRIORITY_SHARE) below the highest tier.
Unfinished waits count with their length so far. ≥ marks a longest wait that was unfinished."""


if __name__ == "__main__":
    main()
