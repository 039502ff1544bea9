"""The workloads whose costs `make guard` counts in a real worker."""

from __future__ import annotations

from typing import NamedTuple

from benchmarks.peers.base_program import Job
from benchmarks.server import Server
from benchmarks.workloads.catalogue import BATCH_SIZE, WORKLOADS, Workload
from benchmarks.workloads.measurement import Database, publish_backlog, run_worker

SQL = ("statements_per_call", "commits_per_call")


class CountedWorkload(NamedTuple):
    """A scaled-down workload, and the names of the counters to compare with the baseline."""

    workload: Workload
    counts: tuple[str, ...]


def _counted(name: str, *counts: str, groups: int = 30, depth: int = 4) -> CountedWorkload:
    [workload] = [workload for workload in WORKLOADS if workload.name == name]
    if workload.uses_database:  # Otherwise, a call's statements are mixed with those of others.
        workload = workload._replace(concurrency=1)
    return CountedWorkload(workload._replace(groups=groups, depth=depth, is_counted=True), counts)


COUNTED_WORKLOADS = {
    f"worker_{counted.workload.name}": counted
    for counted in (
        _counted("sync", "scripts", "leased_messages"),
        _counted("async_waiting", "thread_hops", "handler_threads", groups=200, depth=2),
        _counted("task", "scripts"),
        _counted("task_no_results", "scripts"),
        _counted("history", "scripts"),
        _counted("deep_unused_batch", "scripts", "leased_messages", groups=5, depth=40),
        _counted("deep_busy_batch", "scripts", "leased_messages", groups=5, depth=40),
        _counted("insert_once", *SQL),
        _counted("insert_across", "handler_calls", *SQL, groups=5 * BATCH_SIZE, depth=1),
        _counted("insert_once_across", "handler_calls", *SQL, groups=5 * BATCH_SIZE, depth=1),
        _counted("insert_reconnecting", "connections", depth=1),
        _counted("insert_conn_max_age", "connections", *SQL, depth=1),
    )
}


def count_costs(counted: CountedWorkload, server: Server, database: Database) -> dict[str, float]:
    """Run a worker on a workload and return its cost counters, mostly averaged per message."""
    workload = counted.workload
    # Stop before the backlog runs out, because an idle worker polls on a timer.
    messages = workload.groups * workload.depth * 3 // 4 + 1
    job = Job("publish", server.url(), "small", messages, 0, warm_up_count=0, warm_up_seconds=0)
    publish_backlog(workload, database, job)
    result = run_worker(workload, database, job)
    return {name: round(result[name], 4) for name in counted.counts}
