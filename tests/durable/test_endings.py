"""Tests that a `once` call which was declined or cancelled never takes effect later."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.db import DatabaseError, OperationalError, connection

from groupqueue import Delivery, get_queue, handler, publish, registry
from groupqueue.exceptions import TaskCancelled
from groupqueue.outbox.inbox import queries as inbox_queries
from groupqueue.outbox.models import InboxRecord
from groupqueue.tasks import task
from groupqueue.tasks.compat import task_finished
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from tests.durable.conftest import ALL_DATABASES, Configure, Snapshots, count_rows, relay

HANDLERS = registry._handlers
calls: list[str] = []


class NoFunds(Exception):
    pass


@pytest.fixture(autouse=True)
def _task_handlers(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bring back the handlers that run tasks, which `configure` removes."""
    monkeypatch.setattr(registry, "_handlers", dict(HANDLERS))
    calls.clear()


def read_notes() -> list[int]:
    with connection.cursor() as cursor:
        cursor.execute("SELECT n FROM notes")
        return [amount for (amount,) in cursor.fetchall()]


def book(amount: int, error: type[BaseException] = NoFunds) -> None:
    calls.append(f"book {amount}")
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO notes VALUES (%s)", [amount])
    if sum(read_notes()) < 0:
        raise error("Not enough money.")


OPTIONS = {"group": "account", "once": True, "on_error": {NoFunds: "fail"}}


@task(**OPTIONS)
def transfer(amount: int) -> None:
    book(amount)


@task(**OPTIONS)
async def async_transfer(amount: int) -> None:
    await sync_to_async(book)(amount)


@task(**OPTIONS, coalesce=True)
def withdraw(amount: int) -> None:
    book(-amount)


@task(once=True, coalesce=True, on_error={NoFunds: "fail"})
def ungrouped_withdraw(amount: int) -> None:
    book(-amount)


@task(**OPTIONS, result_retention=0)
def forgetful_transfer(amount: int) -> None:
    book(amount)


@task(**OPTIONS)
def cancelled_transfer(amount: int) -> None:
    book(amount, TaskCancelled)


@task(group="account", once=True, on_error={NoFunds: "fail", DatabaseError: "fail"})
def lenient_transfer(amount: int) -> None:
    book(amount)


@pytest.fixture(params=["flush", "snapshot"])
def run_twice(request: Any, snapshots: Snapshots, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that runs the queue, loses that from Redis, and runs the queue again."""

    def run() -> Any:
        saved = snapshots.save()
        with monkeypatch.context() as patch:  # As before the relay has read the journal.
            patch.setattr("groupqueue.testing.simulated_commits._apply_journals", lambda *_: None)
            run_until_empty()
        snapshots.restore(saved if request.param == "snapshot" else {})
        relay()
        repeated = run_until_empty()
        relay()
        assert count_rows() == (0, 0)
        return repeated

    return run


@ALL_DATABASES
@pytest.mark.parametrize("job", [transfer, async_transfer], ids=["sync", "async"])
def test_declined_task_stays_declined(run_twice: Any, job: Any) -> None:
    declined, later = job.enqueue(-100), job.enqueue(100)

    repeated = run_twice()

    declined.refresh()
    later.refresh()
    assert (calls, read_notes()) == (["book -100", "book 100"], [100])
    assert (declined.status, later.status) == ("FAILED", "SUCCESSFUL")
    error = declined.errors[-1]
    assert (error.exception_class, error.message) == (NoFunds, "Not enough money.")
    assert [failure.outcome for failure in repeated.failures] == ["decline"]


def test_cancelled_task_stays_cancelled(run_twice: Any) -> None:
    cancelled = cancelled_transfer.enqueue(-100)
    transfer.enqueue(100)

    run_twice()

    cancelled.refresh()
    assert (calls, read_notes()) == (["book -100", "book 100"], [100])
    assert (cancelled.status, cancelled.errors[-1].exception_class) == ("FAILED", TaskCancelled)


def test_superseded_calls_stay_declined(run_twice: Any) -> None:
    results = [withdraw.enqueue(50), withdraw.enqueue(100)]
    transfer.enqueue(100)

    run_twice()

    assert (calls, read_notes()) == (["book -100", "book 100"], [100])
    assert [withdraw.get_result(result.id).status for result in results] == ["FAILED", "FAILED"]


def test_equal_calls_stay_declined(run_twice: Any) -> None:
    results = [ungrouped_withdraw.enqueue(100), ungrouped_withdraw.enqueue(100)]

    run_twice()

    assert calls == ["book -100"]
    assert {ungrouped_withdraw.get_result(result.id).status for result in results} == {"FAILED"}


@pytest.mark.parametrize("job", [withdraw, ungrouped_withdraw], ids=["named", "generated"])
def test_committed_call_does_not_take_a_later_calls_outcome(snapshots: Snapshots, job: Any) -> None:
    book(100)
    committed = job.enqueue(100)
    saved = snapshots.save()
    run_until_empty()
    snapshots.restore(saved)  # As if its worker had died before the settlement.
    declined = job.enqueue(100)

    run_until_empty()

    statuses = [job.get_result(result.id).status for result in (committed, declined)]
    assert (statuses, read_notes()) == (["SUCCESSFUL", "FAILED"], [100, -100])


@pytest.mark.parametrize("across_groups", [False, True])
def test_declined_message_of_a_batch_stays_declined(run_twice: Any, *, across_groups: bool) -> None:
    @handler("book", once=True, batch=10, across_groups=across_groups, on_error={NoFunds: "fail"})
    def book_all(deliveries: list[Delivery]) -> None:
        for delivery in deliveries:
            book(delivery.payload)

    for amount in (1, -100, 200, -500, 400):
        publish("book", amount, group="account")
    publish("book", 2, group="other")

    repeated = run_twice()

    assert sorted(read_notes()) == [1, 2, 200, 400]
    assert [failure.outcome for failure in repeated.failures] == ["decline", "decline"]


def test_error_text_is_not_stored_without_a_result() -> None:
    forgetful_transfer.enqueue(-100)

    run_until_empty()

    record = InboxRecord.objects.get()
    assert record.ending == "declined"
    assert b"money" not in bytes(record.error)


def test_decline_is_recorded_before_it_is_announced(request: Any) -> None:
    endings = []

    def receive(**_: object) -> None:
        endings.extend(InboxRecord.objects.values_list("ending", flat=True))

    task_finished.connect(receive)
    request.addfinalizer(lambda: task_finished.disconnect(receive))
    transfer.enqueue(-100)

    run_until_empty()

    assert endings == ["declined"]


@pytest.mark.parametrize("job", [transfer, lenient_transfer], ids=["strict", "lenient"])
def test_group_waits_if_the_decline_cannot_be_recorded(
    monkeypatch: pytest.MonkeyPatch, job: Any
) -> None:
    def fail(*_: object) -> None:
        raise OperationalError("disk I/O error")

    declined = job.enqueue(-100)
    job.enqueue(100)
    with monkeypatch.context() as patch:
        patch.setattr(inbox_queries, "record_ending", fail)
        [failure] = run_until_empty(raise_errors=False, limit=1).failures

    declined.refresh()
    assert (failure.outcome, declined.status, read_notes()) == ("retry", "READY", [])
    assert len(get_queue().peek("account").messages) == 2


class Guard:
    """A required middleware that raises `error` on entry."""

    required = True
    error: Exception | None = None

    @contextlib.contextmanager
    def handling(self, call: Any) -> Iterator[None]:
        if Guard.error:
            raise Guard.error
        yield


def test_decline_by_a_middleware_is_final(
    configure: Configure, snapshots: Snapshots, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(MIDDLEWARE=[f"{__name__}.Guard"])
    declined = transfer.enqueue(100)
    saved = snapshots.save()

    for error in (NoFunds("Closed."), ValueError(), None):
        snapshots.restore(saved)
        monkeypatch.setattr(Guard, "error", error)
        [failure] = run_until_empty().failures

        declined.refresh()
        assert (failure.outcome, declined.errors[-1].message, calls) == ("decline", "Closed.", [])


@pytest.mark.parametrize(
    ("job", "error_class"), [(transfer, NoFunds), (cancelled_transfer, TaskCancelled)]
)
def test_ending_is_kept_at_the_crash_limit(
    configure: Configure, snapshots: Snapshots, default_client: Any, job: Any, error_class: type
) -> None:
    configure(MAX_CRASHES=1)
    result = job.enqueue(-100)
    saved = snapshots.save()
    run_until_empty()
    snapshots.restore(saved)
    assert get_transport().claim("dead-worker", 3600)
    prefix = get_queue().shards.prefixes[0]
    default_client.delete(f"{prefix}:lock:account")
    default_client.zadd(f"{prefix}:ready:0", {"account": 0})

    run_until_empty(raise_errors=False)

    result.refresh()
    assert (result.status, result.errors[-1].exception_class) == ("FAILED", error_class)
    assert (calls, get_queue().peek("account").messages) == (["book -100"], ())
    assert get_queue().snapshot().dead_letters == 0
