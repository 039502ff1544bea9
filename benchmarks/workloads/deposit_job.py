"""The job parameters, messages and entry point shared by the programs of the comparison."""

from __future__ import annotations

import functools
import json
import os
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal, NamedTuple

from django.apps import apps
from django.core.management import call_command

from benchmarks.peers.base_program import JOB_VARIABLE, exit_when_stdin_closes, send_result
from benchmarks.workloads.steady_requests import Send, run_requests

PROCESSES = 2
THREADS = 4
BUSY_ACCOUNTS = 10


class Job(NamedTuple):
    """The parameters of one program run."""

    journal: str
    """The path of the handler log."""
    accounts: int
    depth: int
    """Messages per account. The busy accounts share as many messages again."""
    options: tuple[tuple[str, int], ...] = ()
    role: Literal["enqueue", "publish", "request", "work"] = "publish"
    process: int = 0
    """The index of this worker process."""
    is_flat_out: bool = False
    """Whether requests run as fast as they can, instead of at a steady rate."""
    reconnects: bool = False
    """Whether each request opens its own database connection, as with CONN_MAX_AGE = 0."""
    compute_seconds: float = 0.0
    """How long each request keeps running Python code after its commit."""

    @property
    def backlog(self) -> int:
        return 2 * self.accounts * self.depth

    def messages(self) -> Iterator[tuple[int, int]]:
        """Yield `(account, sequence number)` pairs in a shuffled but reproducible order."""
        accounts = list(range(self.accounts)) * self.depth
        accounts += [number % min(BUSY_ACCOUNTS, self.accounts) for number in range(len(accounts))]
        random.Random(1).shuffle(accounts)  # noqa: S311
        counts = Counter[int]()
        for account in accounts:
            counts[account] += 1
            yield account, counts[account]


@functools.cache
def job() -> Job:
    """Return the job assigned to this process."""
    return Job(**json.loads(os.environ[JOB_VARIABLE]))


def run(
    *,
    publish: Callable[[], object],
    work: Callable[[], object],
    send: Send | None = None,
    enqueue: Callable[[int], object] | None = None,
) -> None:
    """Run this process's job. A publisher creates the tables first."""
    threading.Thread(target=exit_when_stdin_closes, daemon=True).start()
    if job().role == "work":
        work()
        return
    call_command("migrate", run_syncdb=True, verbosity=0)
    if enqueue and job().role == "enqueue":
        enqueue(2)  # A warm-up.
        started_at = time.process_time()
        enqueue(job().accounts)
        send_result(cpu_seconds=time.process_time() - started_at)
        return
    model = apps.get_model("workloads.Account")
    model.objects.bulk_create(model(pk=number) for number in range(job().accounts))
    if job().role == "publish":
        publish()
    send_result(is_ready=True)
    if job().role == "request":
        run_requests(
            send,
            job().accounts,
            Path(job().journal),
            is_flat_out=job().is_flat_out,
            reconnects=job().reconnects,
            compute_seconds=job().compute_seconds,
        )
        threading.Event().wait()  # Shutting down would count as CPU time of the requests.
