"""Run one step of the benchmark of requests. The job's role is the name of the step."""

from __future__ import annotations

import time

from django.core.management import call_command, execute_from_command_line
from django.db import connection, transaction

from benchmarks.peers import base_program
from benchmarks.workloads.models import Note
from benchmarks.workloads.project import get_project
from benchmarks.workloads.steady_requests import act_as_web_server

GROUPS = dict(base_program.job().options)["groups"]

if get_project().library == "procrastinate":
    from contextlib import nullcontext as counted_request

    from benchmarks.workloads.procrastinate_tasks import write

    WORKER = ("procrastinate", "worker")

    def publish(number: int) -> None:
        write.configure(lock=f"group-{number % GROUPS}").defer(number=number)

else:
    import groupqueue
    from benchmarks.workloads.counted_requests import counted_request

    WORKER = ("run_group_workers", "--processes=1", "--verbosity=0")

    def publish(number: int) -> None:
        if get_project().is_production:
            from benchmarks.workloads.production_tasks import write_once  # noqa: PLC0415 - requires TASKS

            write_once.enqueue(number % GROUPS, number)
        else:
            groupqueue.publish("once", number, group=f"group-{number % GROUPS}")


def prepare() -> None:
    """Create the tables, and measure requests that publish nothing."""
    call_command("migrate", run_syncdb=True, verbosity=0)
    base_program.send_result(**_measure_requests(publishes=False))


def publish_backlog() -> None:
    act_as_web_server()
    base_program.send_result(**_measure_requests(publishes=True))


def relay() -> None:
    from groupqueue.outbox.relay import TableRelay  # noqa: PLC0415 - peers lack groupqueue

    table = TableRelay("default", "default", "benchmark")
    while table.poll(leader_only=False):
        pass
    if table.is_failing:
        raise RuntimeError("the queue could not be relayed")
    table.resign()
    base_program.send_result(relayed=True)


def work() -> None:
    execute_from_command_line(["django", *WORKER, "--concurrency=4"])


def _measure_requests(*, publishes: bool) -> dict[str, object]:
    """Return the period of each request, and the flushes per request of each pass of the groups."""
    periods, flushes = [], []
    for start in range(0, base_program.job().count, GROUPS):
        before = _count_flushes()
        periods += [_run_request(start + group, publishes=publishes) for group in range(GROUPS)]
        flushes.append((_count_flushes() - before) / GROUPS)
    return {"periods": periods, "flushes": flushes}


def _run_request(number: int, *, publishes: bool) -> tuple[float, float]:
    with counted_request():
        started_at = time.monotonic()
        with transaction.atomic():
            Note.objects.create(number=number)
            if publishes:
                publish(number)
        return started_at, time.monotonic()


def _count_flushes() -> int:
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_stat_force_next_flush()")
        cursor.execute("SELECT wal_sync FROM pg_stat_wal")
        return int(cursor.fetchone()[0])


if __name__ == "__main__":
    _steps = (prepare, publish_backlog, relay, work)
    _step = {step.__name__: step for step in _steps}[base_program.job().role]
    base_program.run(publish=_step, work=_step, settings=())
