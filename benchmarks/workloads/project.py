"""Pass a workload's parameters to the benchmark's subprocesses through environment variables."""

from __future__ import annotations

import functools
import json
import os
import sys
from collections.abc import Mapping
from typing import Any

from benchmarks.peers.environments import Environment
from benchmarks.workloads.catalogue import Workload

WORKLOAD_VARIABLE = "GROUPQUEUE_BENCHMARK_WORKLOAD"
DATABASE_VARIABLE = "GROUPQUEUE_BENCHMARK_DATABASE"


def get_environment(workload: Workload, database: Mapping[str, Any] | None) -> Environment:
    """Return the command and environment variables of a workload's program."""
    variables = {
        "DJANGO_SETTINGS_MODULE": "benchmarks.workloads.settings",
        WORKLOAD_VARIABLE: json.dumps(workload._asdict()),
        DATABASE_VARIABLE: json.dumps(database),
    }
    command = (sys.executable, "-m", "benchmarks.workloads.program")
    return Environment(command, os.environ | variables, versions={})


@functools.cache
def get_workload() -> Workload:
    """Return the workload assigned to this process."""
    return Workload(**json.loads(os.environ[WORKLOAD_VARIABLE]))


def get_database() -> dict[str, Any]:
    """Return the PostgreSQL settings assigned to this process."""
    return dict(json.loads(os.environ[DATABASE_VARIABLE]))
