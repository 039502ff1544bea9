"""Enqueue tasks for a real worker, and report the server's CPU time for each case."""

from __future__ import annotations

import threading
from collections.abc import Callable

import redis
from django.core.management import call_command

from benchmarks.peers.base_program import exit_when_stdin_closes, send_result
from benchmarks.workloads.deposit_job import THREADS, job
from benchmarks.workloads.models import Note
from benchmarks.workloads.production_tasks import occupy, write
from benchmarks.workloads.project import get_project
from groupqueue.outbox.models import KeptMessage, OutgoingMessage
from support.servers import wait_until

GROUPS = 100
WARM_UP_TASKS = 5


def send_alone(count: int) -> None:
    """Enqueue each task once the previous one has run."""
    for number in range(count):
        write.enqueue(number % GROUPS, number)
        wait_until(Note.objects.filter(number=number).exists, "the task to run")


def send_to_busy_worker(count: int) -> None:
    """Enqueue each task while all of the worker's threads are occupied."""
    gate = Note.objects.create(number=-1)
    for _ in range(THREADS):
        occupy.enqueue(gate.pk)
    for number in range(count):
        write.enqueue(number % GROUPS, number)
    gate.delete()


def measure() -> None:
    call_command("migrate", run_syncdb=True, verbosity=0)
    send_result(is_ready=True)
    with redis.Redis.from_url(get_project().url) as client:
        for send in (send_alone, send_to_busy_worker):
            _run(send, WARM_UP_TASKS)
            client.echo("start")  # Valgrind counts the instructions between two echoes.
            started_at = _read_cpu_seconds(client)
            _run(send, job().accounts)
            cpu_seconds = _read_cpu_seconds(client) - started_at
            client.echo("end")
            send_result(cpu_seconds=cpu_seconds)


def _run(send: Callable[[int], None], count: int) -> None:
    def is_finished() -> bool:
        return not OutgoingMessage.objects.exists() and not KeptMessage.objects.exists()

    Note.objects.all().delete()
    send(count)
    wait_until(is_finished, "the relay to delete the tasks' rows")
    assert Note.objects.count() == count


def _read_cpu_seconds(client: redis.Redis) -> float:
    info = client.info("cpu")
    return float(info["used_cpu_sys"] + info["used_cpu_user"])


if __name__ == "__main__":
    threading.Thread(target=exit_when_stdin_closes, daemon=True).start()
    if job().role == "work":
        call_command("run_group_workers", verbosity=0, processes=1, concurrency=THREADS)
    else:
        measure()
