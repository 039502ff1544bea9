"""Benchmark program for groupqueue, using its public API."""

from __future__ import annotations

import os

import django
from django.core.management import call_command

import groupqueue
from benchmarks.peers import base_program

TOPIC = "benchmark.peers"

SETTINGS = (
    "run_group_workers with one process; a plain handler, sync, in threads at concurrency 16",
    "hiredis as the parser",
    "logging at WARNING",
    "bulk publishing: publish_many",
)

os.environ["DJANGO_SETTINGS_MODULE"] = "benchmarks.settings"
os.environ["GROUPQUEUE_BENCHMARK_URL"] = base_program.job().url
django.setup()


def publish() -> None:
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
        **dict(base_program.job().options),
    )


if __name__ == "__main__":
    base_program.run(publish=publish, work=work, settings=SETTINGS)
