"""Define tasks, and run or inspect their calls."""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from typing import Any

from django.core.management import call_command
from django.db import transaction

from groupqueue.core.generated_groups import CONCURRENCY_PREFIX
from groupqueue.core.messages import Lease
from groupqueue.testing import capture_published, run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.dispatch.planner import Planner
from tests.tasks.conftest import Define
from tests.worker.local_worker import LocalWorker

GROUP = CONCURRENCY_PREFIX + "tests.jobs.job"


def define_jobs(define: Define, keyword: str = "def", **options: object) -> Any:
    """Define `job`, which fails for 0, and `other` with the same options."""
    source = f"""
        @task(**options)
        {keyword} job(n=1):
            calls.append(n)
            return 100 // n

        @task(**options)
        {keyword} other(n=1): calls.append(-n)
        """
    return define(source, options={"coalesce": True} | options)


def plan(**options: Any) -> list[HandlerCall]:
    """Claim, park and coalesce as a worker does, and return the calls that would start."""
    worker = LocalWorker(concurrency=100)
    client = worker.create_client()
    client.finish_fetch(client.start_fetch(100, 100))
    planner = Planner(worker.table, use_windows=True, **options)
    client.run(planner.plan(client.extender))
    return planner.take_ready()


def claim_all() -> list[Lease]:
    """Claim every call that may run, as a worker with many threads would."""
    transport = get_transport("default")
    return list(iter(lambda: transport.claim("worker", 3600), None))


def get_route(job: Any, *args: Any) -> tuple[str | None, int | None]:
    with capture_published() as published:
        job.enqueue(*args)
    return published[0].group, published[0].width


def get_status(result: Any) -> str:
    result.refresh()
    return str(result.status)


def run_failures(**options: Any) -> list[str]:
    return [item.outcome for item in run_until_empty(raise_errors=False, **options).failures]


def define_job(define: Define, work: Callable[[], object], options: str = "") -> Any:
    return define(f"@task(group='order:17', {options})\ndef job(): work()", work=work).job


def enqueue_twice(task: Any, *args: object, key: str = "key") -> str:
    """Return the id that the duplicate had in its transaction."""
    with transaction.atomic():
        task.using(dedup_key=key).enqueue(*args)
        return str(task.using(dedup_key=key).enqueue(*args).id)


def drop_results(age: str = "0") -> int:
    output = io.StringIO()
    arguments = ("drop-results", "--older-than", age, "--yes", "--json")
    call_command("group_queues", *arguments, stdout=output)
    return int(json.loads(output.getvalue())["deleted"])
