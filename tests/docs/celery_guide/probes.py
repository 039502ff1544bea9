"""Additions to the guide's project that show what its workers do."""

import json
import sys
import threading
from pathlib import Path

from django.dispatch import receiver

from groupqueue.tasks import compat, task


@task(timeout=0.1, group="order-hung", on_exhausted="dead_letter_group")
def hang():
    threading.Event().wait()


@receiver(compat.task_finished)
def record(task_result, **kwargs):
    if task_result.status == "FAILED":
        sys.stderr.write(f"{task_result.task.name} failed with {sys.exception()!r}\n")
    with Path("finished.jsonl").open("a") as file:
        file.write(json.dumps([task_result.task.name, task_result.args, task_result.kwargs]) + "\n")
