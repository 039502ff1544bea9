"""Test the warning about a Retry, Snooze or Reject that doesn't leave its task or handler."""

from __future__ import annotations

import asyncio
import logging
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from django.contrib.auth.models import Group
from django.core.files.storage import default_storage
from django.db import transaction

from groupqueue import Reject, Retry, Snooze, handler, publish
from groupqueue.testing import run_until_empty
from groupqueue.worker.execution import exactly_once
from tests.markdown import DOCS, blocks, section
from tests.tasks.conftest import Define
from tests.tasks.settings_block import _block  # noqa: F401 - a fixture

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

Log = pytest.LogCaptureFixture
JOBS = """
    import asyncio
    from contextlib import suppress
    from asgiref.sync import sync_to_async
    from groupqueue import Reject, Retry, Snooze

    class Busy(Retry):
        def __init__(self):
            super().__init__(60)

    LATER = Retry(60)

    @task
    def poll():
        raise Retry

    @task
    async def apoll():
        raise Retry

    @task
    async def forget():
        Snooze(60)

    @task(group="order-{{number}}", once={once})
    {prefix}def charge(number):
        calls.append("charge")
        {body}

    @task(group="order-{{number}}")
    {prefix}def ship(number):
        calls.append("ship")
"""
SLIPS = {
    "with suppress(Exception): raise Retry(60)": "Retry",
    "with suppress(Exception): raise Reject": "Reject",
    "with suppress(Exception): raise Busy": "Busy",
    "with suppress(Exception): poll.call()": "Retry",
    "Snooze(60)": "Snooze",
    "Snooze(60) if len(calls) == 1 else Reject()": "Snooze",
    "return Retry(60)": "Retry",
    "Reject(); poll.apply()": "Reject",
    "poll.apply(); Reject()": "Reject",
    "with suppress(Exception): await apoll.acall()": "Retry",
    "await sync_to_async(Retry)(60)": "Retry",
    "await asyncio.to_thread(Retry, 60)": "Retry",
    "await asyncio.gather(apoll.acall(), return_exceptions=True)": "Retry",
    "await apoll.aapply(); Reject()": "Reject",
}


def define_jobs(define: Define, body: str, *, once: bool = False) -> Any:
    return define(JOBS.format(prefix="async " if "await" in body else "", body=body, once=once))


def read_warnings(caplog: Log) -> list[Any]:
    """Return the task and the exception that each warning names."""
    action = "task_exception_ignored"
    return [record.args for record in caplog.records if getattr(record, "action", "") == action]


@pytest.mark.parametrize("body", SLIPS)
@pytest.mark.parametrize("once", [False, True])
def test_slip_warns_once_and_succeeds(
    define: Define, caplog: Log, body: str, *, once: bool
) -> None:
    jobs = define_jobs(define, body, once=once)
    results = [step.enqueue(number) for number in range(2) for step in (jobs.charge, jobs.ship)]

    run_until_empty()

    assert read_warnings(caplog) == [("tests.jobs.charge", SLIPS[body])]
    assert sorted(jobs.calls) == ["charge", "charge", "ship", "ship"]
    assert {result.task.get_result(result.id).status for result in results} == {"SUCCESSFUL"}


@pytest.mark.parametrize(
    ("body", "shipped"),
    [
        ("raise Retry(60)", 1),
        ("raise LATER", 1),
        ("raise await sync_to_async(Snooze)(60)", 1),
        ("Retry(60); raise Reject", 1),
        ("poll.apply()", 2),
        ("apoll.apply()", 2),
        ("await poll.aapply()", 2),
        ("await apoll.aapply()", 2),
    ],
)
def test_exception_that_leaves_its_task_is_not_reported(
    define: Define, caplog: Log, body: str, shipped: int
) -> None:
    jobs = define_jobs(define, body)
    jobs.charge.enqueue(1)
    jobs.ship.enqueue(1)
    jobs.ship.enqueue(2)

    run_until_empty()

    assert jobs.calls.count("ship") == shipped
    assert not read_warnings(caplog)


def test_module_that_a_task_imports_can_keep_an_instance(
    define: Define, caplog: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "bank_errors.py").write_text("import groupqueue\nBUSY = groupqueue.Retry(60)")
    monkeypatch.syspath_prepend(tmp_path)
    define_jobs(define, "import bank_errors").charge.enqueue(1)

    assert run_until_empty().processed == 1
    assert isinstance(sys.modules.pop("bank_errors").BUSY, Retry)
    assert not read_warnings(caplog)


def test_snooze_of_the_inbox_is_not_reported(define: Define, caplog: Log) -> None:
    jobs = define_jobs(define, "if len(calls) == 1: raise Retry(0)", once=True)
    jobs.charge.enqueue(1)

    with (
        mock.patch.object(exactly_once.inbox_queries, "probe", return_value=None),  # It's locked.
        mock.patch.dict(exactly_once.SNOOZE_SECONDS, sqlite=3600),
    ):
        failures = run_until_empty().failures

    assert [type(failure.error) for failure in failures] == [Retry, Snooze]
    assert run_until_empty(advance_parked=True).processed == 1
    assert not read_warnings(caplog)


@pytest.mark.parametrize("body", ["forget.apply()", "await forget.aapply()"])
def test_applied_task_is_named_instead_of_its_caller(
    define: Define, caplog: Log, body: str
) -> None:
    define_jobs(define, body).charge.enqueue(1)

    assert run_until_empty().processed == 1
    assert read_warnings(caplog) == [("tests.jobs.forget", "Snooze")]


@pytest.mark.parametrize("options", [{}, {"once": True}, {"batch": 2}], ids=str)
def test_handlers_are_reported(caplog: Log, options: Any) -> None:
    @handler("paid", **options)
    def paid(delivery: Any) -> None:
        Reject()

    @handler("sent", **options)
    async def sent(delivery: Any) -> None:
        await asyncio.to_thread(Snooze, 60)

    for topic in ("paid", "sent") * 2:
        publish(topic, {}, group="order-1")

    assert run_until_empty().processed == 4
    assert read_warnings(caplog) == [("paid", "Reject"), ("sent", "Snooze")]


@pytest.mark.parametrize("body", ["Retry()", "await sync_to_async(Retry)()"])
def test_log_handler_can_query_and_fail(define: Define, body: str) -> None:
    class FailingHandler(logging.Handler):
        def emit(self, record: Any) -> None:
            Group.objects.create(name=record.action)
            raise OSError

    define_jobs(define, body).charge.enqueue(1)

    with mock.patch.object(
        logging.getLogger("groupqueue"), "handlers", [FailingHandler("WARNING")]
    ):
        assert run_until_empty().processed == 1

    assert Group.objects.get().name == "task_exception_ignored"


@pytest.mark.parametrize("body", ["Retry()", "await sync_to_async(Retry)()"])
@pytest.mark.parametrize("runner", ["apply", "run_until_empty"])
def test_log_handlers_failed_query_spares_the_callers_transaction(
    define: Define, body: str, runner: str
) -> None:
    class FailingHandler(logging.Handler):
        def emit(self, record: Any) -> None:
            attempts.append(record.action)
            Group.objects.create(name="before")

    attempts: list[str] = []
    charge = define_jobs(define, body).charge
    result = charge.enqueue(1)
    logger = logging.getLogger("groupqueue")

    with mock.patch.object(logger, "handlers", [FailingHandler("WARNING")]), transaction.atomic():
        Group.objects.create(name="before")
        if runner == "apply":
            result = charge.apply(1)
        else:
            run_until_empty()
            result.refresh()

    assert attempts == ["task_exception_ignored"]
    assert (result.status, Group.objects.count()) == ("SUCCESSFUL", 1)


def test_example_in_the_manual_retries(define: Define, caplog: Log) -> None:
    [example] = blocks(section(DOCS / "how-to/retries.md", "Choosing the delay"))
    jobs = define(example.text, send_mail=mock.Mock())
    jobs.send_export.enqueue("ada@example.com", "orders.csv")

    with mock.patch.object(default_storage, "exists", side_effect=[False, True]):
        run_until_empty(advance_parked=True)

    assert jobs.send_mail.call_count == 1
    assert not read_warnings(caplog)
