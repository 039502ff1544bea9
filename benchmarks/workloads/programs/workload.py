"""Publish a workload's backlog, or run its worker."""

from __future__ import annotations

from django.core.management import call_command

from benchmarks.metrics import PAYLOAD
from benchmarks.peers import base_program
from benchmarks.workloads.catalogue import BUSY_BATCH_SIZE
from benchmarks.workloads.project import get_workload
from groupqueue import Outgoing, publish_many


def publish() -> None:
    workload = get_workload()
    if workload.uses_database:
        call_command("migrate", run_syncdb=True, verbosity=0)
    groups = workload.get_groups()
    if workload.topic == "task":
        from benchmarks.workloads.counting_task import count_task  # noqa: PLC0415 - requires TASKS

        for group in groups:
            count_task.enqueue(group)
    else:
        publish_many(Outgoing(workload.topic, PAYLOAD, group=group) for group in groups)
    if workload.is_batch_handler_busy:
        # Publish as many batches as each other group has messages, so that both handlers stay busy
        # until the end.
        messages = workload.depth * BUSY_BATCH_SIZE
        publish_many(Outgoing("batch.busy", PAYLOAD, group="batches") for _ in range(messages))
    base_program.send_result(published=True)


def work() -> None:
    workload = get_workload()
    call_command(
        "run_group_workers",
        verbosity=0,
        processes=1,
        concurrency=workload.concurrency,
        batch=workload.batch,
        conn_max_age=workload.conn_max_age,
    )


if __name__ == "__main__":
    base_program.run(publish=publish, work=work, settings=())
