"""What is a program to do, and with which messages?"""

from __future__ import annotations

import functools
import json
import os
import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, Literal, NamedTuple

from django.apps import apps
from django.core.management import call_command

from benchmarks.peers.base_program import JOB_VARIABLE, end_with_stdin, tell

PROCESSES = 2
THREADS = 4


class Job(NamedTuple):
    """What the runner tells a program."""

    database: dict[str, Any]
    url: str
    journal: str
    """The file in which handlers note what they did."""
    accounts: int
    depth: int
    """Messages per account."""
    program: str = ""
    options: tuple[tuple[str, int], ...] = ()
    role: Literal["publish", "work"] = "publish"
    process: int = 0
    """Which of the contender's worker programs this is."""

    def messages(self) -> Iterator[tuple[int, int]]:
        """Yield account and number within it; accounts come in one random order for all runs."""
        accounts = list(range(self.accounts)) * self.depth
        random.Random(1).shuffle(accounts)  # noqa: S311
        counts = Counter[int]()
        for account in accounts:
            counts[account] += 1
            yield account, counts[account]


@functools.cache
def job() -> Job:
    """Return the job of this process."""
    return Job(**json.loads(os.environ[JOB_VARIABLE]))


def run(*, publish: Callable[[], object], work: Callable[[], object]) -> None:
    """Do the job of this process; a publisher makes the tables first."""
    threading.Thread(target=end_with_stdin, daemon=True).start()
    if job().role == "work":
        work()
        return
    call_command("migrate", run_syncdb=True, verbosity=0)
    model = apps.get_model("work.Account")
    model.objects.bulk_create(model(pk=number) for number in range(job().accounts))
    publish()
    tell(published=True)
