"""Compare each way of running a task in place with a real worker.

`get_expected` has the only differences. docs/reference/testing.md lists them too.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.test import override_settings

from groupqueue.outbox import queries
from groupqueue.testing import run_until_empty
from tests.tasks import endings
from tests.tasks.endings import Note
from tests.worker import databases
from tests.worker.conftest import harness  # noqa: F401 - a fixture
from tests.worker.harness import WorkerHarness

SUCCESSFUL, FAILED = "SUCCESSFUL", "FAILED"


class Case(NamedTuple):
    name: str
    writes_after: bool
    task: str


class Outcome(NamedTuple):
    status: str
    notes: int


# What each function does in a worker, without `once`.
OUTCOMES = {
    ("returns", True): Outcome(SUCCESSFUL, 2),
    ("raises", True): Outcome(FAILED, 1),
    ("raises_database_error", True): Outcome(FAILED, 1),
    ("catches_database_error", False): Outcome(SUCCESSFUL, 1),
    ("catches_database_error", True): Outcome(SUCCESSFUL, 2),
    ("catches_error_of_raw_sql", False): Outcome(SUCCESSFUL, 1),
    ("catches_error_with_savepoint", True): Outcome(SUCCESSFUL, 2),
    ("declines", True): Outcome(FAILED, 1),
    ("declines_after_database_error", True): Outcome(FAILED, 1),
    ("exits", True): Outcome(SUCCESSFUL, 1),
    ("exits_with_error", True): Outcome(FAILED, 1),
    ("exits_in_atomic", True): Outcome(FAILED, 1),
    ("closes_old_connections", True): Outcome(SUCCESSFUL, 2),
}
TASKS = ("plain", "async_plain", "once", "async_once")
CASES = [Case(*key, task) for key in OUTCOMES for task in TASKS]
IMMEDIATE_OPTIONS = {
    "immediate": {},
    "eager": {"EAGER": True},
    "eager without errors": {"EAGER": True, "RAISE_ERRORS": False},
}
WAYS = ("apply", "aapply", "run_until_empty", *IMMEDIATE_OPTIONS)


@pytest.fixture(
    params=[
        databases.SQLite,
        pytest.param(databases.PostgreSQL, marks=databases.requires_postgresql),
        pytest.param(databases.MySQL, marks=databases.requires_mysql),
    ]
)
def site(  # noqa: PLR0917
    request: Any,
    harness: WorkerHarness,  # noqa: F811
    tmp_path: Path,
    django_db_setup: None,
    django_db_blocker: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[WorkerHarness]:
    """A durable queue, whose workers share this process's database."""
    database = request.param(*([tmp_path] if request.param is databases.SQLite else []))
    monkeypatch.setattr(queries, "_database_names", {})
    harness.configure(OUTBOX=True, DURABLE=True)
    harness.config.apps.append("groupqueue.outbox")
    if request.param is databases.MySQL:
        driver = harness.add_app("driver", "").with_name("__init__.py")
        driver.write_text("import pymysql\npymysql.install_as_MySQLdb()")
    harness.config.databases = {"default": database.settings()}
    with django_db_blocker.unblock(), databases.as_default(database):
        databases.migrate_outbox()
        with connection.cursor() as cursor:
            cursor.execute("CREATE UNIQUE INDEX notes_n ON notes (n)")
        Note.objects.create(n=endings.TAKEN)
        yield harness
    database.drop()


@contextlib.contextmanager
def manual_transaction() -> Iterator[None]:
    transaction.set_autocommit(False)
    try:
        yield
        transaction.commit()
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)


TRANSACTIONS: dict[str, Callable[[], Any]] = {
    "none": contextlib.nullcontext,
    "atomic": transaction.atomic,
    "manual": manual_transaction,
}


def get_task(case: Case, queue: str) -> Any:
    return getattr(endings, case.task).using(queue_name=queue)


def count_notes(number: int) -> int:
    return Note.objects.filter(n__in=[number, number + 1]).count()


def run_in_place(case: Case, way: str, caller: str, queue: str, number: int) -> Outcome:
    """Run a case between two writes of its caller, which must both commit."""
    task = get_task(case, queue)
    arguments = {"name": case.name, "number": number, "writes_after": case.writes_after}
    result = task.enqueue(**arguments) if way == "run_until_empty" else None
    with TRANSACTIONS[caller]():
        Note.objects.create(n=number + 2)
        if way == "run_until_empty":
            run_until_empty(queue, raise_errors=False)
            result.refresh()
        elif way in IMMEDIATE_OPTIONS:
            backend = {"BACKEND": "groupqueue.tasks.ImmediateBackend", "QUEUES": []}
            backend["OPTIONS"] = IMMEDIATE_OPTIONS[way]
            raised = (Exception, SystemExit) if way == "eager" else ()
            with override_settings(TASKS={"default": backend}), contextlib.suppress(*raised):
                result = task.enqueue(**arguments)
        else:
            result = (task.apply if way == "apply" else async_to_sync(task.aapply))(**arguments)
        Note.objects.create(n=number + 3)
    assert count_notes(number + 2) == 2, (case, way, caller)
    return Outcome(str(result.status) if result else FAILED, count_notes(number))


def get_expected(case: Case, way: str, caller: str, in_worker: dict[Case, Outcome]) -> Outcome:
    if way in IMMEDIATE_OPTIONS:  # This backend ignores `once`.
        case = case._replace(task=case.task.replace("once", "plain"))
    if caller == "none" or "once" in case.task:
        return in_worker[case]
    # Django only breaks a transaction inside atomic(). PostgreSQL always does.
    is_postgresql = connection.vendor == "postgresql"
    breaks_transaction = (
        "database_error" in case.name and (caller == "atomic" or is_postgresql)
    ) or (case.name == "catches_error_of_raw_sql" and is_postgresql)
    return Outcome(FAILED, 0) if breaks_transaction else in_worker[case]


@pytest.mark.long
def test_task_ends_as_in_a_worker_and_spares_its_caller(site: WorkerHarness) -> None:
    numbers = itertools.count(10, 10)
    enqueued = {}
    for case in CASES:
        number = next(numbers)
        task = get_task(case, site.queue)
        enqueued[case] = task.enqueue(case.name, number, writes_after=case.writes_after), number
    assert site.start_worker("--burst").wait() == 0
    in_worker = {}
    for case, (result, number) in enqueued.items():
        result.refresh()
        in_worker[case] = Outcome(str(result.status), count_notes(number))
        if "plain" in case.task:
            assert in_worker[case] == OUTCOMES[case.name, case.writes_after], case
        else:
            assert (in_worker[case].status == SUCCESSFUL) == (in_worker[case].notes > 0), case

    differences = {}
    for case, way, caller in itertools.product(CASES, WAYS, TRANSACTIONS):
        if way in IMMEDIATE_OPTIONS and "once" in case.task and case.name != "raises":
            continue  # One case is enough to show that the backend ignores `once`.
        if "async" in case.task and caller != "atomic":
            continue  # Only the thread of its queries differs from a sync task's.
        outcome = run_in_place(case, way, caller, site.queue, next(numbers))
        if outcome != get_expected(case, way, caller, in_worker):
            differences[case, way, caller] = outcome

    assert differences == {}
