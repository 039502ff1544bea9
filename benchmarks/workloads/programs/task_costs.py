"""Run requests with and without a task, and report their periods and their writes."""

from __future__ import annotations

import contextlib
import time
from typing import Any

from django.core.management import call_command
from django.db import connection, transaction

from benchmarks.metrics import drain
from benchmarks.peers import base_program
from benchmarks.workloads.counted_requests import counted_request
from benchmarks.workloads.models import Note
from benchmarks.workloads.production_tasks import deposit, deposit_unordered
from benchmarks.workloads.steady_requests import act_as_web_server
from groupqueue.outbox.relay import TableRelay
from groupqueue.transport.connections import get_transport

REQUESTS = 25
"""As many as the end-to-end benchmark runs between two polls of the relay."""
_COUNT_WRITES = """
SELECT sum(n_tup_ins + n_tup_upd + n_tup_del), pg_current_wal_insert_lsn() - '0/0'
FROM pg_stat_user_tables WHERE relname LIKE 'groupqueue_outbox_%message'
"""


def measure() -> None:
    call_command("migrate", run_syncdb=True, verbosity=0)
    act_as_web_server()
    relay, results = TableRelay("default", "default", "benchmark"), {}
    _run_requests(relay, is_atomic=True, task=deposit)  # A warm-up.
    tasks = {"atomic": deposit, "autocommit": deposit, "ungrouped": deposit_unordered}
    for mode, task in tasks.items():
        is_atomic = mode == "atomic"
        results[mode] = _run_requests(relay, is_atomic=is_atomic, task=task)
        results[f"{mode}_baseline"] = _run_requests(relay, is_atomic=is_atomic, task=None)
    base_program.send_result(**results)


def _run_requests(relay: TableRelay, *, is_atomic: bool, task: Any) -> dict[str, Any]:
    """Run the requests, acknowledge their tasks, and let the relay delete the rows."""
    periods, before = [], _count_writes()
    for account in range(REQUESTS):
        with counted_request():
            started_at = time.monotonic()
            with transaction.atomic() if is_atomic else contextlib.nullcontext():
                Note.objects.create(number=account)
                if task:
                    task.enqueue(account, 1)
            periods.append((started_at, time.monotonic()))
    if task:
        drain(get_transport("default"), REQUESTS)
        while relay.poll(leader_only=False):
            pass
        if relay.is_failing:
            raise RuntimeError("the queue could not be relayed")
    rows, size = ((b - a) / REQUESTS for a, b in zip(before, _count_writes(), strict=True))
    return {"periods": periods, "row_writes": rows, "wal_bytes": size}


def _count_writes() -> list[int]:
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_stat_force_next_flush()")
        cursor.execute(_COUNT_WRITES)
        return list(map(int, cursor.fetchone()))


if __name__ == "__main__":
    base_program.run(publish=measure, work=measure, settings=())
