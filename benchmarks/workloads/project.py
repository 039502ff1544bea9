"""The project's configuration, which a benchmark passes to its subprocesses in the environment."""

from __future__ import annotations

import functools
import json
import os
from typing import Any, Literal, NamedTuple

from benchmarks.peers.environments import Environment
from benchmarks.workloads.catalogue import Workload

VARIABLE = "GROUPQUEUE_BENCHMARK_PROJECT"
QUEUE_OPTIONS = {
    "plain": {},
    "outbox": {"OUTBOX": True},
    "durable": {"OUTBOX": True, "DURABLE": True},
    "production": {},
    "inline": {"BACKGROUND_SEND": False},
}
"""The options of each kind of queue."""
PRODUCTION_KINDS = ("production", "inline")
"""The kinds whose options are added to the settings of docs/production.md."""


class Project(NamedTuple):
    """The values from which settings.py is built."""

    url: str
    database: dict[str, Any] | None = None
    """The PostgreSQL settings, or None for a project that doesn't use a database."""
    handlers: Literal["counting", "deposits", "notes"] = "counting"
    """The module to import from the `handlers` package."""
    library: str = "groupqueue"
    queues: tuple[tuple[str, str], ...] = (("default", "plain"),)
    """The name of each queue and its key in QUEUE_OPTIONS."""
    workload: Workload | None = None

    @property
    def is_production(self) -> bool:
        """Whether the project has the settings of docs/production.md, and so uses tasks."""
        return any(kind in PRODUCTION_KINDS for _, kind in self.queues)

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables that select this project."""
        module = "benchmarks.workloads.settings"
        return {"DJANGO_SETTINGS_MODULE": module, "REDIS_URL": self.url, VARIABLE: json.dumps(self)}

    def apply_to(self, environment: Environment) -> Environment:
        """Return a copy of the environment that uses this project."""
        return environment._replace(variables=environment.variables | self.variables)


@functools.cache
def get_project() -> Project:
    """Return the project assigned to this process."""
    *fields, workload = json.loads(os.environ[VARIABLE])
    return Project(*fields, workload and Workload(*workload))


def get_workload() -> Workload:
    """Return the workload assigned to this process."""
    workload = get_project().workload
    assert workload is not None
    return workload
