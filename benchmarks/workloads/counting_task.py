"""The task for the workloads that use Django's Tasks framework."""

from __future__ import annotations

from benchmarks.workloads.handlers.counting import count
from groupqueue.tasks import task


@task(group="{group}")
def count_task(group: str) -> None:  # noqa: ARG001
    count()
