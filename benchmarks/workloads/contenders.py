"""The queues to compare. Each is configured in the `programs` subpackage."""

from __future__ import annotations

import fnmatch
import sys
from collections.abc import Iterator, Sequence
from importlib import metadata

from benchmarks.peers.catalogue import OURS, REDIS, Peer
from benchmarks.peers.environments import Environment, Unavailable, prepare

# Every queue runs the handler with the same package versions.
SHARED = tuple(
    f"{name}=={metadata.version(name)}"
    for name in ("asgiref", "django", "psycopg", "psycopg-binary")
)


def _contender(name: str, program: str, *requirements: str, **options: int) -> Peer:
    return Peer(
        name,
        program,
        "after handling",
        "configured in its benchmark program",
        language="python" if requirements else "ours",
        requirements=(*requirements, *SHARED),
        options=tuple(options.items()),
        benchmark="workloads",
    )


CONTENDERS = (
    _contender("no queue", "baseline"),
    _contender(OURS, "groupqueue"),
    _contender("groupqueue, once", "groupqueue", once=True),
    _contender("groupqueue, durable", "groupqueue", durable=True),
    _contender("groupqueue, durable and once", "groupqueue", durable=True, once=True),
    # Batch handlers get more accounts, because they would empty the usual backlog too quickly.
    _contender("groupqueue, batches", "groupqueue", batch=25, accounts_factor=5),
    _contender(
        "groupqueue, across groups", "groupqueue", batch=500, across_groups=True, accounts_factor=20
    ),
    _contender("Dramatiq", "dramatiq", "dramatiq[redis]==2.2.1", *REDIS, prefetch=64),
    _contender("Celery", "celery", "celery[redis]==5.7.0", *REDIS, prefetch=16),
    _contender("procrastinate", "procrastinate", "procrastinate[django]==3.10.0"),
    _contender("DBOS", "dbos", "dbos==3.9.0", concurrency=64, poll_ms=50),
    _contender("django-tasks-db", "django_tasks_db", "django-tasks-db[compat]==0.13.0"),
)


def prepare_contenders(patterns: Sequence[str]) -> Iterator[tuple[Peer, Environment]]:
    """Yield groupqueue and the matching queues, installing them on first use."""
    for contender in CONTENDERS:
        if any(fnmatch.fnmatch(contender.name, pattern) for pattern in (OURS, *patterns)):
            try:
                yield contender, prepare(contender)
            except Unavailable as error:
                print(f"Skipping {contender.name}: it {error}", file=sys.stderr)
