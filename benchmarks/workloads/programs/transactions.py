"""Time transactions that write a row and publish a message, then the handling of those messages."""

from __future__ import annotations

import subprocess
import sys
import time

from django.core.management import call_command
from django.db import transaction
from django.db.models import Max, Min

from benchmarks.peers import base_program
from benchmarks.workloads.models import Note
from benchmarks.workloads.project import get_project

GROUPS = 100
TOPIC = base_program.job().payload
"""The topic to publish to, or an empty string to publish nothing."""

if get_project().library == "procrastinate":
    from benchmarks.workloads.procrastinate_tasks import write

    WORKER = ("procrastinate", "worker", "--one-shot")

    def publish(number: int) -> None:
        write.configure(lock=f"group-{number % GROUPS}").defer(number=number)

else:
    import groupqueue

    WORKER = ("run_group_workers", "--burst")

    def publish(number: int) -> None:
        groupqueue.publish(TOPIC, number, group=f"group-{number % GROUPS}")


def measure() -> None:
    job = base_program.job()
    call_command("migrate", run_syncdb=True, verbosity=0)
    _time_publishing(job.warm_up_count)
    result = {"publishing": _time_publishing(job.count)}
    if TOPIC:
        result["handling"] = _time_handling(job.warm_up_count + job.count)
    base_program.send_result(**result)


def _time_publishing(count: int) -> float:
    """Return the time in milliseconds to write a row, publish a message and commit."""
    started = time.perf_counter()
    for number in range(count):
        with transaction.atomic():
            Note.objects.create(number=number)
            if TOPIC:
                publish(number)
    return (time.perf_counter() - started) / count * 1000


def _time_handling(count: int) -> float:
    """Return the handling time per message in milliseconds, based on the rows' timestamps."""
    Note.objects.all().delete()
    command = [sys.executable, "-m", "django", *WORKER, "--concurrency=1"]
    subprocess.run(command, check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    if (handled := Note.objects.count()) != count:
        raise RuntimeError(f"the worker handled {handled} of {count} messages")
    times = Note.objects.aggregate(first=Min("written_at"), last=Max("written_at"))
    return (times["last"] - times["first"]).total_seconds() / (count - 1) * 1000


if __name__ == "__main__":
    base_program.run(publish=measure, work=measure, settings=())
