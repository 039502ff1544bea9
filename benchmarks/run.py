"""Benchmark groupqueue on a temporary server, print a table and write a JSON report."""

from __future__ import annotations

import argparse
import fnmatch
import sys
from collections.abc import Sequence

from benchmarks import group_scaling, latency_table, operations, report, workers
from benchmarks.metrics import Bench, Benchmark, bare_round_trips, new_bench
from benchmarks.report import Round
from benchmarks.server import Server, add_server_options, temporary_server


def main(arguments: Sequence[str] | None = None) -> None:
    options = build_parser().parse_args(arguments)
    with temporary_server(options.server, options.connect) as server:
        measure(server, options)


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.run", description=__doc__)
    report.add_options(parser, "operations")
    parser.add_argument(
        "--only",
        nargs="+",
        default=["*"],
        metavar="PATTERN",
        help="benchmarks to run, such as 'fetch*'",
    )
    add_server_options(parser)
    parser.add_argument(
        "--groups",
        type=lambda text: [int(number) for number in text.split(",")],
        default=[100, 10_000, 100_000],
        help="comma-separated group counts to compare (default: 100,10000,100000)",
    )
    return parser


def measure(server: Server, options: argparse.Namespace) -> None:
    """Run the benchmarks on a running server, print the results and write the report."""
    datasets = group_scaling.by_groups(options.groups)
    available = [
        *operations.get_benchmarks(),
        *workers.get_benchmarks(),
        *group_scaling.get_benchmarks("groups", datasets),
    ]
    benchmarks = [
        benchmark
        for benchmark in available
        if any(fnmatch.fnmatch(benchmark.name, pattern) for pattern in options.only)
    ]
    if not benchmarks:
        names = ", ".join(benchmark.name for benchmark in available)
        raise SystemExit(
            f"--only {' '.join(options.only)} matches no benchmark; choose from {names}"
        )
    bench = new_bench(server, scale=options.scale)
    rounds = measure_all(bench, benchmarks, times=options.rounds)
    comparisons = [*workers.PROCESS_COMPARISONS, *group_scaling.comparisons(datasets)]
    result = report.build(rounds, comparisons, server=server.describe(), scale=options.scale)
    report.write(result | {"tables": latency_table.format_tables(result)}, options.output)
    print(report.headline(result), report.format_table(result), report.LEGEND, sep="\n\n")


def measure_all(bench: Bench, benchmarks: Sequence[Benchmark], *, times: int) -> list[Round]:
    """Run the whole list of benchmarks `times` times."""
    rounds: list[Round] = []
    for number in range(times):
        for benchmark in benchmarks:
            print(f"round {number + 1} of {times}: {benchmark.name}", file=sys.stderr)
            rounds += run_benchmark(bench, benchmark)
    return rounds


def run_benchmark(bench: Bench, benchmark: Benchmark) -> list[Round]:
    """Run a benchmark once, measuring the round-trip baseline before and after it."""
    bench.client.flushdb()
    call = benchmark.typical_call(bench)
    before = bare_round_trips(bench, call)
    readings = benchmark.measure(bench)
    after = bare_round_trips(bench, call)
    return [Round(reading, (before + after) / 2) for reading in readings]


if __name__ == "__main__":
    main()
