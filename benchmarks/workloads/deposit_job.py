"""The job parameters, messages and entry point shared by the programs of the comparison."""

from __future__ import annotations

import functools
import json
import os
import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Literal, NamedTuple

from django.apps import apps
from django.core.management import call_command

from benchmarks.peers.base_program import JOB_VARIABLE, exit_when_stdin_closes, send_result

PROCESSES = 2
THREADS = 4


class Job(NamedTuple):
    """The parameters of one program run."""

    journal: str
    """The path of the handler log."""
    accounts: int
    depth: int
    """Messages per account."""
    options: tuple[tuple[str, int], ...] = ()
    role: Literal["publish", "work"] = "publish"
    process: int = 0
    """The index of this worker process."""

    def messages(self) -> Iterator[tuple[int, int]]:
        """Yield `(account, sequence number)` pairs in a shuffled but reproducible order."""
        accounts = list(range(self.accounts)) * self.depth
        random.Random(1).shuffle(accounts)  # noqa: S311
        counts = Counter[int]()
        for account in accounts:
            counts[account] += 1
            yield account, counts[account]


@functools.cache
def job() -> Job:
    """Return the job assigned to this process."""
    return Job(**json.loads(os.environ[JOB_VARIABLE]))


def run(*, publish: Callable[[], object], work: Callable[[], object]) -> None:
    """Run this process's job. A publisher creates the tables first."""
    threading.Thread(target=exit_when_stdin_closes, daemon=True).start()
    if job().role == "work":
        work()
        return
    call_command("migrate", run_syncdb=True, verbosity=0)
    model = apps.get_model("workloads.Account")
    model.objects.bulk_create(model(pk=number) for number in range(job().accounts))
    publish()
    send_result(published=True)
