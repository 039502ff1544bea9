"""Benchmark program for groupqueue, using its public API."""

from __future__ import annotations

import os

import django
from django.core.management import call_command

import groupqueue
from benchmarks.peers import base_program

OPTIONS = dict(base_program.job().options)
TOPIC = "benchmark.peers.async" if "async" in OPTIONS else "benchmark.peers"

if "tasks" in OPTIONS:
    os.environ["GROUPQUEUE_BENCHMARK_TASKS"] = "1"
    HANDLER = "a sync task whose result is stored"
else:
    HANDLER = "an async handler" if "async" in OPTIONS else "a sync handler"

SETTINGS = (
    f"run_group_workers with one process and {HANDLER}",
    "hiredis as the parser",
    "logging at WARNING",
    f"bulk publishing: {'not supported' if 'tasks' in OPTIONS else 'publish_many'}",
)

os.environ["DJANGO_SETTINGS_MODULE"] = "benchmarks.settings"
os.environ["GROUPQUEUE_BENCHMARK_URL"] = base_program.job().url
django.setup()


def publish() -> None:
    if "tasks" in OPTIONS:
        from benchmarks.peer_task import handle_peer_task  # noqa: PLC0415 - requires TASKS

        for group, payload in base_program.iter_messages():
            handle_peer_task.enqueue(group, payload)
        return
    if base_program.job().batch_size == 1:
        for group, payload in base_program.iter_messages():
            groupqueue.publish(TOPIC, payload, group=group)
        return
    for messages in base_program.iter_batches():
        groupqueue.publish_many(
            groupqueue.Outgoing(TOPIC, payload, group=group) for group, payload in messages
        )


def work() -> None:
    call_command(
        "run_group_workers",
        verbosity=0,
        processes=1,
        concurrency=base_program.job().concurrency,
        batch=OPTIONS.get("batch"),
    )


if __name__ == "__main__":
    base_program.run(publish=publish, work=work, settings=SETTINGS)
