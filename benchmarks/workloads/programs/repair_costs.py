"""Report the Redis calls and SQL statements per task that an operator's bulk actions need."""

from __future__ import annotations

import io
import logging
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

from django.core.management import call_command
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from benchmarks.peers import base_program
from benchmarks.workloads import repair_tasks
from groupqueue import BulkJob, DeadLetterFilter, HaltFilter, conf, get_queue
from groupqueue.core.operations import bulk_runner
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport

TASKS = 100


def measure() -> None:
    call_command("migrate", run_syncdb=True, verbosity=0)
    logging.disable()
    bulk_runner.MAX_TRACKING_SECONDS = 0  # No worker runs the redriven tasks.
    costs = {}
    for suffix, task in (("", repair_tasks.charge), ("_once", repair_tasks.charge_once)):
        redrive = BulkJob(kind="redrive", filter=DeadLetterFilter(topic=task.module_path))
        cancel = BulkJob(kind="cancel", filter=HaltFilter(topic=task.module_path))
        _enqueue(task)
        run_until_empty(raise_errors=False)
        costs |= _count(f"redrive{suffix}", partial(_run_job, redrive))
        costs |= _count(f"cancel_topic{suffix}", partial(_run_job, cancel))
        _enqueue(task)
        costs |= _count(f"purge_all{suffix}", partial(_run_command, "purge", "--all", "--yes"))
    base_program.send_result(costs=costs)


def _enqueue(task: Any) -> None:
    with transaction.atomic():
        for number in range(TASKS):
            task.enqueue(number // 2)  # The second call is set aside behind the first.


def _run_command(*arguments: str) -> None:
    call_command("group_queues", *arguments, stdout=io.StringIO(), stderr=io.StringIO())


def _run_job(job: BulkJob) -> None:
    queue = get_queue()
    codec = conf.get_config(queue.name).codec
    flow = bulk_runner.run_job(
        queue.shards, codec, queue.submit(job), "worker", get_result_ms=conf.get_result_ms
    )
    queue.run(flow)


def _count(name: str, repair: Callable[[], None]) -> dict[str, float]:
    _run_command("relay")  # Leave no earlier work in the outbox or the journal.
    transport = get_transport()
    with (
        mock.patch.object(transport, "perform", wraps=transport.perform) as perform,
        CaptureQueriesContext(connection) as statements,
    ):
        repair()
    changed = get_queue().audit_log()[0].count
    if changed != TASKS:
        raise RuntimeError(f"{name} changed {changed} of {TASKS} tasks")
    return {
        f"{name}_scripts": perform.call_count / TASKS,
        f"{name}_statements": len(statements) / TASKS,
    }


if __name__ == "__main__":
    base_program.run(publish=measure, work=measure, settings=())
