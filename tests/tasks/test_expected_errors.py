"""Tests for the "fail" policy of `on_error`. tests/durable/ covers losses."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import IntegrityError, transaction
from django.test import TestCase

from groupqueue import Reject, Retry, Snooze, get_queue, handler, publish, registry, signals
from groupqueue.exceptions import (
    GroupQueueError,
    HandlerError,
    HandlerTimeout,
    ServerUnavailable,
    StaleLease,
    TaskCancelled,
    UnknownTask,
)
from groupqueue.outbox.inbox import queries as inbox_queries
from groupqueue.tasks import cancel, compat
from groupqueue.testing import run_until_empty
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.tasks.attempt_status import Attempt
from tests.admin.conftest import admin_url
from tests.configuration import configure_queue
from tests.management.conftest import run_cli
from tests.shards.conftest import Configure, configure, group_in_shard  # noqa: F401
from tests.tasks.conftest import Define

pytestmark = pytest.mark.usefixtures("default_client")

FRAMEWORK = compat.Task.__module__.removesuffix(".base")


class SoldOut(Exception):
    pass


class RowSoldOut(SoldOut):
    pass


def sell(seat: int) -> int:
    """Sell an even seat."""
    if seat % 2:
        raise SoldOut(f"Seat {seat} is taken.")
    return seat


def define_job(
    define: Define, work: Callable[[Any], object] = sell, *, is_async: bool = False, **options: Any
) -> Any:
    options = {"group": "event", "on_error": {SoldOut: "fail"}} | options
    source = "def job(seat=1): return work(seat)"
    if is_async:
        source = "async def job(seat=1): return await work(seat)"
        work = sync_to_async(work)
    return define(f"@task(**options)\n{source}", work=work, options=options).job


@pytest.fixture
def register(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return `handler`, for handlers that last for one test."""
    monkeypatch.setattr(registry, "_handlers", {})
    return handler


def raising(error: BaseException) -> Callable[[Any], None]:
    def work(_seat: Any) -> None:
        raise error

    return work


def get_outcomes(**options: Any) -> list[str]:
    return [failure.outcome for failure in run_until_empty(**options).failures]


def assert_declined(result: Any, message: str = "Seat 1 is taken.") -> None:
    result.refresh()
    assert result.status == "FAILED"
    assert (result.errors[-1].exception_class, result.errors[-1].message) == (SoldOut, message)
    assert result.started_at <= result.finished_at
    snapshot = get_queue().snapshot()
    assert (snapshot.dead_letters, snapshot.halted) == (0, 0)
    assert not get_queue().check_integrity().faults


@pytest.mark.parametrize("group", ["event", None])
@pytest.mark.parametrize("is_async", [False, True])
def test_call_ends_at_once_and_its_group_continues(
    define: Define, settings: Any, *, is_async: bool, group: str | None
) -> None:
    configure_queue(settings, HISTORY={"count": 10}, ON_EXHAUSTED="halt")
    job = define_job(define, is_async=is_async, group=group)
    declined, sold = job.enqueue(1), job.enqueue(2)

    run = run_until_empty()

    [failure] = run.failures
    assert (run.processed, failure.outcome, type(failure.error)) == (1, "decline", SoldOut)
    assert_declined(declined)
    assert (declined.attempts, len(declined.errors)) == (1, 1)
    assert job.get_result(sold.id).return_value == 2
    queue = get_queue()
    counts = {"published": 2, "delivered": 2, "acked": 1, "declined": 1}
    assert {name: count for name, count in queue.snapshot().counters.items() if count} == counts
    entries = queue.history(group or declined.id).entries
    assert (entries[-1].id, entries[-1].outcome) == (declined.id, "declined")


@pytest.mark.parametrize("is_async", [False, True])
def test_receivers_see_the_stored_error_and_nothing_is_logged_above_info(
    define: Define,
    caplog: pytest.LogCaptureFixture,
    request: Any,
    monkeypatch: Any,
    *,
    is_async: bool,
) -> None:
    job = define_job(define, is_async=is_async)
    seen = []
    filters = logging.getLogger(FRAMEWORK).filters

    def format_traceback(record: logging.LogRecord) -> bool:
        """Set `exc_text`, as a worker's filter does."""
        return bool(logging.Formatter().format(record))

    def receive(signal: Any, task_result: Any = None, **_: object) -> None:
        assert signal is compat.task_finished
        seen.append((task_result.status, job.get_result(task_result.id).errors[-1].message))

    for signal in (compat.task_finished, signals.message_failed, signals.message_succeeded):
        signal.connect(receive)
        request.addfinalizer(lambda signal=signal: signal.disconnect(receive))
    monkeypatch.setattr(logging.getLogger(FRAMEWORK), "filters", [format_traceback, *filters])
    result = job.enqueue()

    with caplog.at_level(logging.INFO), caplog.at_level(logging.INFO, FRAMEWORK):
        run_until_empty()

    assert seen == [("FAILED", "Seat 1 is taken.")]
    assert {record.levelname for record in caplog.records} == {"INFO"}
    assert "state=FAILED" in caplog.text
    assert "is taken" not in caplog.text
    assert_declined(result)
    assert len(result.errors) == 1


@pytest.mark.usefixtures("finished")
def test_only_a_real_error_reaches_a_logger_at_warning(
    define: Define, caplog: pytest.LogCaptureFixture
) -> None:
    job = define_job(define, max_attempts=1, on_exhausted="dead_letter")
    job.enqueue(1)
    job.enqueue("no number")
    caplog.set_level(logging.WARNING, FRAMEWORK)
    caplog.handler.setLevel(logging.NOTSET)

    assert get_outcomes(raise_errors=False) == ["decline", "dead"]

    [record] = [record for record in caplog.records if record.name == FRAMEWORK]
    assert (record.levelname, record.exc_info[0]) == ("ERROR", TypeError)


@pytest.mark.usefixtures("finished")
def test_settlement_stores_the_error_if_an_earlier_write_failed(
    define: Define, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_args: object, **_kwargs: object) -> None:
        raise ServerUnavailable("down")

    monkeypatch.setattr(Attempt, "_record", fail)
    result = define_job(define).enqueue()

    run_until_empty()

    assert_declined(result)


def test_task_without_a_result_is_declined(define: Define, finished: list[Any]) -> None:
    define_job(define, result_retention=0).enqueue()

    assert get_outcomes() == ["decline"]

    assert finished[0].errors[0].message == "Seat 1 is taken."


def test_earlier_failures_are_kept_and_do_not_count_for_the_next_call(define: Define) -> None:
    errors = [KeyError("bug"), SoldOut("No."), KeyError("bug")]

    def work(_seat: int) -> None:
        if errors:
            raise errors.pop(0)

    job = define_job(define, work, max_attempts=2)
    result = job.enqueue()
    job.enqueue()

    assert get_outcomes(advance_parked=True, raise_errors=False) == ["retry", "decline", "retry"]

    assert_declined(result, "No.")
    assert [error.message for error in result.errors] == ["'bug'", "No."]


# Which errors are expected


@pytest.mark.parametrize(
    "error_class",
    [
        *(Exception, BaseException, GroupQueueError, SystemExit, KeyboardInterrupt),
        *(ExceptionGroup, BaseExceptionGroup),
        *(HandlerTimeout, Retry, Reject, Snooze, StaleLease, TaskCancelled, UnknownTask),
    ],
)
def test_policy_is_rejected_for_other_failures(define: Define, error_class: Any) -> None:
    with pytest.raises(compat.InvalidTask, match="cannot be 'fail'"):
        define_job(define, on_error={error_class: "fail"})
    with pytest.raises(HandlerError, match="cannot be 'fail'"):
        handler("seats", on_error={error_class: "fail"})


@pytest.mark.parametrize(
    "options", [{"on_exhausted": "fail"}, {"on_error": {SoldOut: {"on_exhausted": "fail"}}}]
)
def test_policy_is_no_value_of_on_exhausted(define: Define, options: dict[str, Any]) -> None:
    with pytest.raises(compat.InvalidTask, match="on_exhausted"):
        define_job(define, **options)


@pytest.mark.parametrize(
    ("on_error", "error", "outcome"),
    [
        ({SoldOut: "fail"}, RowSoldOut(), "decline"),
        ({SoldOut: "fail", RowSoldOut: "retry"}, RowSoldOut(), "retry"),
        ({SoldOut: "fail", Exception: "halt"}, RowSoldOut(), "decline"),
        ({RowSoldOut: "fail"}, SoldOut(), "retry"),
        ({OSError: "fail"}, ConnectionError(), "decline"),
        ({TimeoutError: "fail"}, HandlerTimeout(), "retry"),
        ({SoldOut: "fail"}, type("Both", (SoldOut, Retry), {})(60), "retry"),
    ],
)
def test_most_specific_class_decides(
    define: Define, on_error: dict[Any, str], error: Exception, outcome: str
) -> None:
    define_job(define, raising(error), on_error=on_error, backoff=(60, 60)).enqueue()

    assert get_outcomes(raise_errors=False)[0] == outcome


def test_arguments_that_do_not_fit_are_not_an_expected_type_error(define: Define) -> None:
    define("@task\ndef job(seat): pass").job.enqueue(1)
    define("@task(on_error={TypeError: 'fail'}, backoff=(60, 60))\ndef job(): pass")

    assert get_outcomes(raise_errors=False)[0] == "retry"


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[HandlerCall]:
    """The calls that the worker has begun."""
    started = []
    begin = LeaseTable.begin

    def record(table: LeaseTable, call: HandlerCall) -> None:
        started.append(call)
        begin(table, call)

    monkeypatch.setattr(LeaseTable, "begin", record)
    return started


def test_overdue_call_is_not_declined(register: Any, started: list[HandlerCall]) -> None:
    @register("seats", on_error={SoldOut: "fail"}, max_attempts=1, on_exhausted="halt")
    def reserve(_delivery: Any) -> None:
        started[0].timeout = HandlerTimeout()  # As the watchdog does.
        raise SoldOut

    publish("seats", 1, group="event")

    [failure] = run_until_empty(raise_errors=False).failures

    assert (failure.outcome, type(failure.error)) == ("halt", SoldOut)


def test_call_that_has_lost_its_lease_is_not_declined(
    register: Any, started: list[HandlerCall]
) -> None:
    attempts = []

    @register("seats", on_error={SoldOut: "fail"})
    def reserve(delivery: Any) -> None:
        attempts.append(delivery.attempt)
        if len(attempts) == 1:
            started[0].leases[0].is_lost = True
            raise SoldOut

    publish("seats", 1, group="event")

    assert (run_until_empty().processed, attempts) == (1, [1, 1])


def test_task_options_take_the_path_of_a_class(define: Define, settings: Any) -> None:
    options = {"TASK_OPTIONS": {"tests.*": {"on_error": {f"{__name__}.SoldOut": "fail"}}}}
    settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": options}}
    result = define_job(define, on_error=None).enqueue()

    run_until_empty()

    assert_declined(result)


# Other options


@pytest.mark.django_db
@pytest.mark.parametrize("is_async", [False, True])
def test_once_rolls_back(define: Define, *, is_async: bool) -> None:
    def work(seat: int) -> None:
        Group.objects.create(name=str(seat))
        sell(seat)

    job = define_job(define, work, is_async=is_async, once=True)
    with TestCase.captureOnCommitCallbacks(execute=True):
        result = job.enqueue(1)
        job.enqueue(2)

    run_until_empty()

    assert_declined(result)
    assert [group.name for group in Group.objects.all()] == ["2"]


@pytest.mark.django_db(transaction=True)
def test_task_that_has_committed_is_not_declined_by_its_hook(define: Define) -> None:
    def work(seat: int) -> None:
        transaction.on_commit(lambda: sell(seat))

    job = define_job(define, work, once=True)
    result = job.enqueue(1)

    assert "decline" not in get_outcomes(advance_parked=True, raise_errors=False)

    assert job.get_result(result.id).status == "SUCCESSFUL"


@pytest.mark.django_db
@pytest.mark.parametrize(("is_from_inbox", "outcome"), [(False, "decline"), (True, "halt")])
def test_only_the_tasks_own_integrity_error_is_expected(
    define: Define, monkeypatch: pytest.MonkeyPatch, *, is_from_inbox: bool, outcome: str
) -> None:
    def violate(*_args: object) -> None:
        raise IntegrityError

    if is_from_inbox:
        monkeypatch.setattr(inbox_queries, "record", violate)
    work = sell if is_from_inbox else violate
    on_error = {IntegrityError: "fail"}
    job = define_job(
        define, work, once=True, on_error=on_error, max_attempts=1, on_exhausted="halt"
    )
    with TestCase.captureOnCommitCallbacks(execute=True):
        job.enqueue(2)

    assert get_outcomes(raise_errors=False) == [outcome]


def test_merged_calls_share_the_answer(define: Define) -> None:
    job = define_job(define, group=None, coalesce=True)
    results = [job.enqueue(1) for _ in range(3)]

    assert get_outcomes() == ["decline"]

    for result in results:
        assert_declined(result)


def test_duplicate_gets_the_same_answer(define: Define) -> None:
    job = define_job(define, dedup_key="seat:{seat}")
    job.enqueue(1)
    run_until_empty()

    duplicate = job.enqueue(1)

    assert get_outcomes() == []
    assert_declined(duplicate)


def test_declined_call_frees_its_concurrency_slot(define: Define) -> None:
    job = define_job(define, group=None, concurrency=2)
    results = [job.enqueue(1) for _ in range(5)]

    assert get_outcomes() == ["decline"] * 5

    assert_declined(results[-1])


def test_task_that_was_asked_to_stop_keeps_its_answer(define: Define) -> None:
    def work(seat: int) -> None:
        cancel(result)
        sell(seat)

    result = define_job(define, work).enqueue()

    run_until_empty()

    assert_declined(result)


def test_answers_are_stored_in_their_shards(define: Define, configure: Configure) -> None:  # noqa: F811
    configure(3)
    job = define_job(define)
    results = [job.using(group=group_in_shard(shard, 3)).enqueue() for shard in range(3)]

    run_until_empty()

    for result in results:
        assert_declined(result)
    assert get_queue().snapshot().counters["declined"] == 3


@pytest.mark.parametrize("acknowledges", [False, True])
@pytest.mark.parametrize("across_groups", [False, True])
def test_batch_only_declines_the_cause(
    register: Any, caplog: pytest.LogCaptureFixture, *, across_groups: bool, acknowledges: bool
) -> None:
    sold = []

    @register("seats", batch=10, across_groups=across_groups, on_error={SoldOut: "fail"})
    def reserve(deliveries: list[Any]) -> None:
        if not acknowledges:
            sold.extend([sell(delivery.payload) for delivery in deliveries])
            return
        for delivery in deliveries:
            sold.append(sell(delivery.payload))
            delivery.acknowledge()

    ids = {seat: publish("seats", seat, group=f"row:{seat // 10}") for seat in (0, 1, 2, 11, 12)}

    run = run_until_empty()

    assert sorted(sold) == [0, 2, 12]
    assert sorted(failure.message_id for failure in run.failures) == [ids[1], ids[11]]
    assert get_queue().snapshot().counters["declined"] == 2
    assert all(record.levelno <= logging.INFO for record in caplog.records)
    assert not get_queue().check_integrity().faults


class Tenants:
    """A required middleware that raises an expected error."""

    required = True
    stage = ""
    outcomes: list[str]

    @contextlib.contextmanager
    def handling(self, call: Any) -> Iterator[None]:
        if self.stage == "entry":
            sell(1)
        yield
        self.outcomes.append(call.outcome)
        if self.stage == "exit":
            sell(1)


@pytest.mark.parametrize(
    ("stage", "seat", "outcomes"),
    [("", 1, ["declined"]), ("entry", 2, []), ("exit", 2, ["handled"])],
)
def test_middleware_sees_or_raises_the_error(
    define: Define, settings: Any, monkeypatch: Any, *, stage: str, seat: int, outcomes: list[str]
) -> None:
    monkeypatch.setattr(Tenants, "stage", stage)
    monkeypatch.setattr(Tenants, "outcomes", [], raising=False)
    configure_queue(settings, MIDDLEWARE=[f"{__name__}.Tenants"])
    result = define_job(define).enqueue(seat)

    run_until_empty()

    assert_declined(result)
    assert Tenants.outcomes == outcomes


# What operators see


@pytest.mark.parametrize("history", [None, {"count": 10}])
def test_command_describes_the_run(define: Define, settings: Any, history: Any) -> None:
    configure_queue(settings, HISTORY=history)
    result = define_job(define).enqueue()
    run_until_empty()

    document = run_cli("message", result.id, "--json").document

    assert (document["state"], document["actions"]) == ("declined", ["run-again"])
    assert document["error"] == "SoldOut: Seat 1 is taken."
    assert [attempt["outcome"] for attempt in document["attempts"]] == ["declined"]


def test_followed_message_has_a_receipt(define: Define) -> None:
    result = define_job(define).enqueue()
    queue = get_queue()
    assert queue.message_status("event", result.id).state == "waiting"

    run_until_empty()

    assert queue.message_status("event", result.id).state == "declined"


@pytest.mark.django_db
@pytest.mark.parametrize("shows_errors", [False, True])
def test_admin_hides_the_message_with_the_traceback(
    define: Define, settings: Any, admin_client: Any, *, shows_errors: bool
) -> None:
    configure_queue(settings, HISTORY={"count": 10}, SHOW_ERRORS=shows_errors, SHOW_PAYLOADS=False)
    with TestCase.captureOnCommitCallbacks(execute=True):
        result = define_job(define).enqueue()
    run_until_empty()

    page = admin_client.get(admin_url("message"), {"id": result.id}).text
    runs = admin_client.get(admin_url("runs"), {"outcome": "declined"}).text

    assert "The task was declined" in page
    assert ("Seat 1 is taken." in page) is shows_errors
    assert ("SoldOut: (hidden)" in page) is not shows_errors
    assert result.id in runs
    assert "badge halted" not in runs
