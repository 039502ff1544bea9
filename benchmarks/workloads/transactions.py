"""Compare the time per publishing transaction and per handled message with Procrastinate's."""

from __future__ import annotations

import argparse
import statistics
from collections import defaultdict

from benchmarks import report
from benchmarks.peers.base_program import Job
from benchmarks.peers.catalogue import OURS
from benchmarks.workloads.contenders import prepare_contenders
from benchmarks.workloads.measurement import run_program
from benchmarks.workloads.servers import reset, running_servers

MESSAGES = 300
PROGRAM = "benchmarks.workloads.programs.transactions"
# The library, the kind of queue and the topic of each variant.
VARIANTS = {
    "No message": (OURS, "plain", ""),
    "Publishing after the commit, ordinary handler": (OURS, "plain", "plain"),
    "`OUTBOX`, `once` handler": (OURS, "outbox", "once"),
    "Procrastinate": ("procrastinate", "plain", "write"),
}


def main() -> None:
    """Run each variant in several rounds and report the medians."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workloads.transactions", description=__doc__
    )
    report.add_options(parser, "transactions")
    parser.add_argument("--only", default="procrastinate", help=f"pass {OURS} to skip the peer")
    options = parser.parse_args()
    environments = {peer.name: found for peer, found in prepare_contenders([options.only])}
    count = max(round(MESSAGES * options.scale), 2)
    rounds = defaultdict(list)
    with running_servers() as (base, _):
        for title, (library, kind, topic) in [*VARIANTS.items()] * options.rounds:
            if environment := environments.get(library):
                project = base._replace(
                    handlers="notes", library=library, queues=(("default", kind),)
                )
                reset(project)
                environment = environment._replace(command=(environment.command[0], "-m", PROGRAM))
                job = Job("publish", project.url, topic, count, 0, count // 3, 0)
                rounds[title].append(run_program(project.apply_to(environment), job))
    rows = [["Writing one row", "In the publishing transaction (ms)", "In the handler (ms)"]]
    for title, results in rounds.items():
        cells = [
            f"{statistics.median(result[key] for result in results):.1f}" for key in results[0]
        ]
        rows.append([title, *cells, ""][:3])
    tables = {"transactions": report.format_markdown(rows)}
    report.write({"rounds": rounds, "tables": tables}, options.output)
    print(*tables.values())


if __name__ == "__main__":
    main()
