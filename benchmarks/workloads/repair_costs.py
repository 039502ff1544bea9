"""Count what cancelling, redriving and purging many tasks costs with the production settings."""

from __future__ import annotations

from benchmarks.peers.base_program import Job
from benchmarks.peers.environments import Environment
from benchmarks.server import Server
from benchmarks.workloads.measurement import PROGRAM, run_program
from benchmarks.workloads.project import Project
from benchmarks.workloads.servers import reset
from support.databases import PostgreSQL


def count_repair_costs(server: Server, database: PostgreSQL) -> dict[str, float]:
    """Return the Redis calls and SQL statements per task of each repair."""
    project = Project(server.url(), database.settings(), "notes", queues=(("default", "inline"),))
    reset(project)
    command = (PROGRAM.command[0], "-m", "benchmarks.workloads.programs.repair_costs")
    environment = project.apply_to(Environment(command, PROGRAM.variables, {}))
    result = run_program(environment, Job("publish", "", "", 0, 0, 0, 0))
    return dict(result["costs"])
