"""Report the bytes that Redis needs for a finished, a failed and a waiting task."""

from __future__ import annotations

import logging
from collections.abc import Callable

import redis
from django.core.management import call_command

from benchmarks.peers import base_program
from benchmarks.workloads import memory_tasks
from benchmarks.workloads.project import get_project
from groupqueue.testing import run_until_empty

TASKS = 20
# These have a fixed size, or forget a task within about a minute.
_IGNORED_KEYS = (b":stats", b":work", b":relayed:", b":publisher:", b":marker:", b":turn:")


def measure() -> None:
    call_command("migrate", run_syncdb=True, verbosity=0)
    logging.disable()
    with redis.Redis.from_url(get_project().url) as client:
        _finish()  # This creates the queue's own keys.
        base_program.send_result(
            memory_finished=_measure(client, _finish),
            memory_failed_12_times=_measure(client, _fail),
            memory_waiting_10_kb=_measure(client, _leave_waiting),
        )


def _finish() -> None:
    for number in range(TASKS):
        memory_tasks.succeed.enqueue(number)
    run_until_empty()


def _fail() -> None:
    for _ in range(TASKS):
        memory_tasks.fail.enqueue()
    run_until_empty(raise_errors=False, advance_parked=True)


def _leave_waiting() -> None:
    for account in range(TASKS):
        memory_tasks.store.enqueue(account, "x" * 10_000)


def _measure(client: redis.Redis, work: Callable[[], None]) -> int:
    before = _count_bytes(client)
    work()
    return (_count_bytes(client) - before) // TASKS


def _count_bytes(client: redis.Redis) -> int:
    keys = {key for key in client.scan_iter() if not any(part in key for part in _IGNORED_KEYS)}
    return sum(client.memory_usage(key, samples=0) or 0 for key in keys)


if __name__ == "__main__":
    base_program.run(publish=measure, work=measure, settings=())
