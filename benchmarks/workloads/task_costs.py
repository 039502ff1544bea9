"""Count what a task with the production settings adds to a request, the database and Redis."""

from __future__ import annotations

import bisect
import statistics

from benchmarks.peers.base_program import Job
from benchmarks.peers.environments import Environment
from benchmarks.server import Server
from benchmarks.workloads.measurement import PROGRAM, run_program
from benchmarks.workloads.project import Project
from benchmarks.workloads.servers import add_latency, reset
from support.databases import PostgreSQL

COUNTED_TASKS = {"request_task": "production", "request_task_inline": "inline"}
"""The kind of queue for each entry of the baseline."""


def count_task_costs(kind: str, server: Server, database: PostgreSQL) -> dict[str, float]:
    """Return the round trips, row writes and WAL bytes per task."""
    project = Project(server.url(), database.settings(), "notes", queues=(("default", kind),))
    reset(project)
    command = (PROGRAM.command[0], "-m", "benchmarks.workloads.programs.task_costs")
    with add_latency(project, 0) as (proxied, round_trips):
        environment = proxied.apply_to(Environment(command, PROGRAM.variables, {}))
        result = run_program(environment, Job("publish", "", "", 0, 0, 0, 0))
    times = sorted(round_trips["database"] + round_trips["redis"])

    def count_added(mode: str) -> float:
        with_task, without = (
            # The median omits the requests that load a script or check the database's identity.
            statistics.median(
                bisect.bisect(times, end) - bisect.bisect(times, start)
                for start, end in result[name]["periods"]
            )
            for name in (mode, f"{mode}_baseline")
        )
        return float(with_task - without)

    return {
        "round_trips_in_transaction": count_added("atomic"),
        "round_trips_in_autocommit": count_added("autocommit"),
        "round_trips_ungrouped_in_autocommit": count_added("ungrouped"),
        "row_writes": result["atomic"]["row_writes"],
        "wal_bytes": round(result["atomic"]["wal_bytes"] - result["atomic_baseline"]["wal_bytes"]),
    }


def measure_task_memory(server: Server, database: PostgreSQL) -> dict[str, float]:
    """Return the bytes that a task takes in Redis, by its state."""
    queues = (("default", "production"),)
    project = Project(server.url(), database.settings(), "notes", queues=queues)
    reset(project)
    command = (PROGRAM.command[0], "-m", "benchmarks.workloads.programs.task_memory")
    environment = project.apply_to(Environment(command, PROGRAM.variables, {}))
    result = run_program(environment, Job("publish", "", "", 0, 0, 0, 0))
    return {name: value for name, value in result.items() if name.startswith("memory_")}
