"""Benchmark program for django-tasks-redis, a Django tasks backend that uses Redis streams."""

from __future__ import annotations

import logging
import os
from typing import Any

import django
from django.conf import settings  # noqa: TID251
from django.core.management import call_command
from django.tasks import task

from benchmarks.peers import base_program

SETTINGS = (
    "run_redis_tasks --continuous: waits on the streams; one task at a time (no concurrency)",
    "results cannot be turned off; no database",
    "logging off",
    "bulk publishing: not supported",
)

settings.configure(
    INSTALLED_APPS=["django_tasks_redis"],
    LOGGING_CONFIG=None,
    TASKS={
        "default": {
            "BACKEND": "django_tasks_redis.RedisTaskBackend",
            "OPTIONS": {"REDIS_URL": base_program.job().url},
        }
    },
    USE_TZ=True,
)
django.setup()


@task
def noop(payload: Any) -> None:
    """Wrap the shared handler, because Django tasks must be module-level functions."""
    base_program.handle(payload)


def publish() -> None:
    for _, payload in base_program.iter_messages():
        noop.enqueue(payload)


def work() -> None:
    logging.disable(logging.CRITICAL)
    with open(os.devnull, "w", encoding="utf-8") as devnull:
        call_command("run_redis_tasks", continuous=True, stdout=devnull)


if __name__ == "__main__":
    base_program.run(publish=publish, work=work, settings=SETTINGS)
