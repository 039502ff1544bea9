"""Tests that a task that was asked to stop is recorded as cancelled, however it ends."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.db import transaction

from groupqueue import Reject, Snooze, get_queue, signals
from groupqueue.core import calls
from groupqueue.core.settlements import Settlement
from groupqueue.exceptions import TaskCancelled
from groupqueue.tasks import cancel, raise_if_cancelled
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.tasks import running
from tests.management.conftest import run_cli
from tests.tasks import shop
from tests.tasks.conftest import Define
from tests.tasks.test_cancellation import define_job, set_options

GROUP = "order:17"
SIGNALS = ("message_failed", "message_dead", "group_halted", "message_expired")


@pytest.fixture(autouse=True)
def _history(default_client: object, settings: Any) -> None:
    set_options(settings, HISTORY={"count": 100})
    run_until_empty()  # Scripts only record the history once a worker has sent its limits.


@pytest.fixture
def sent() -> Iterator[list[str]]:
    """The names of the failure signals that have been sent."""
    names: list[str] = []
    receivers = {name: partial(lambda name, **_: names.append(name), name) for name in SIGNALS}
    for name, receiver in receivers.items():
        getattr(signals, name).connect(receiver)
    yield names
    for name, receiver in receivers.items():
        getattr(signals, name).disconnect(receiver)


def assert_only_cancelled(result: Any, *, group: str = GROUP, dead: int = 0) -> None:
    queue = get_queue()
    result.refresh()
    assert (result.status, result.errors[-1].exception_class) == ("FAILED", TaskCancelled)
    entries = queue.history(group).entries
    assert [entry.outcome for entry in entries if entry.id == result.id] == ["cancelled"]
    counters = queue.snapshot().counters
    others = [counters.get(name, 0) for name in ("expired", "halted", "retried", "superseded")]
    assert (counters["cancelled"], counters.get("dead", 0), sum(others)) == (1, dead, 0)
    assert not queue.check_integrity().faults


def claim(batch: int = 1) -> Any:
    transport = get_transport()
    [lease] = transport.fetch("worker", [], 1, visibility=3600, batch=batch).leases
    return lease


@pytest.mark.parametrize("source", ["def job(): work()", "async def job(): await awork()"])
@pytest.mark.parametrize(
    ("error", "options"),
    [
        (OSError(), "max_attempts=5"),
        (Snooze(3600), ""),
        (Reject("no"), ""),
        (SystemExit(1), ""),
        (OSError(), "max_attempts=1, on_exhausted='halt'"),
        (OSError(), "max_attempts=1, on_exhausted='dead_letter_group'"),
    ],
)
def test_task_raises_another_error(
    define: Define, sent: list[str], finished: list[Any], *, source: str, error: Any, options: str
) -> None:
    def work() -> None:
        cancel(result)
        raise error

    source = f"@task(group={GROUP!r}, dedup_key='key', {options})\n{source}"
    job = define(source, work=work, awork=sync_to_async(work)).job
    result = job.enqueue()
    shop.charge.enqueue(17)

    assert run_until_empty().processed == 1

    assert_only_cancelled(result)
    assert sent == []
    for outcome in (result, finished[0]):
        assert [item.exception_class for item in outcome.errors] == [type(error), TaskCancelled]
    assert job.enqueue().id == result.id  # It may have taken effect.


@pytest.mark.parametrize("on_exhausted", ["halt", "dead_letter", "dead_letter_group"])
def test_worker_learns_of_the_cancellation_too_late(
    define: Define, monkeypatch: pytest.MonkeyPatch, sent: list[str], on_exhausted: str
) -> None:
    monkeypatch.setattr(running, "check_cancellation", lambda _: cancel(result))
    result = define_job(define, lambda: 1 / 0, f"max_attempts=1, {on_exhausted=}").enqueue()
    shop.charge.enqueue(17)

    assert run_until_empty().processed == 1

    assert_only_cancelled(result)
    assert sent == ["message_failed"]


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize("ending", ["release", "crash", "skip"])
def test_lease_ends_without_a_settlement(
    sent: list[str], ending: str, *, is_concurrent: bool
) -> None:
    queue = get_queue()
    result = (shop.note.using(concurrency=2) if is_concurrent else shop.charge).enqueue(17)
    group = claim().group
    cancel(result)

    if ending == "release":
        assert run_cli("release", group, "--yes").code == 0
    else:
        get_transport().recover("worker", 0, is_dead=True)
        result.refresh()
        assert result.status == "FAILED"  # Even before a worker claims the group.
        queue.skip(group, result.id) if ending == "skip" else run_until_empty()

    assert_only_cancelled(result, group=group)
    assert queue.history(group).entries[0].attempts == 1
    assert sent == []


@pytest.mark.parametrize("has_receiver", [False, True])
@pytest.mark.parametrize("ending", ["release", "crash"])
def test_task_returns_after_its_lease_has_ended(
    define: Define, request: pytest.FixtureRequest, ending: str, *, has_receiver: bool
) -> None:
    def work() -> None:
        cancel(result)
        if ending == "release":
            run_cli("release", GROUP, "--yes")
        else:
            get_transport().recover(get_queue().explain(GROUP).group.holder, 0, is_dead=True)

    if has_receiver:
        request.getfixturevalue("finished")
    result = define_job(define, work).enqueue()

    run_until_empty(raise_errors=False)

    assert_only_cancelled(result)


def test_later_task_of_a_lease_is_not_dead_lettered_with_its_group() -> None:
    _, cancelled, _ = (shop.charge.enqueue(17, cents) for cents in range(3))
    lease = claim(batch=3)
    assert not cancel(cancelled)
    get_transport().settle(Settlement.dead_group(lease, "max_attempts"))

    run_until_empty()

    assert_only_cancelled(cancelled, dead=2)


def test_claimed_task_is_not_superseded() -> None:
    cancelled, _ = (shop.charge.enqueue(17) for _ in range(2))
    lease = claim(batch=2)
    assert not cancel(cancelled)
    transport = get_transport()
    survivor = calls.worker.Survivor(lease.of(lease.rest[0]), 1, 0)

    transport.perform(calls.worker.supersede(transport.prefix, [survivor]))

    assert_only_cancelled(cancelled)


@pytest.mark.django_db(transaction=True)
def test_once_task_that_has_committed_succeeds(define: Define) -> None:
    def work() -> None:
        run_cli("cancel", result.id, "--yes")
        transaction.on_commit(lambda: 1 / 0)

    result = define_job(define, work, "once=True").enqueue()

    run_until_empty(raise_errors=False)

    result.refresh()
    assert result.status == "SUCCESSFUL"
    assert [entry.outcome for entry in get_queue().history(GROUP).entries] == ["handled"]


def test_operator_can_stop_a_task_that_has_no_record(define: Define) -> None:
    result = define_job(define, list, "result_retention=0").enqueue()
    claim()

    assert run_cli("cancel", result.id, "--yes").code == 0

    document = run_cli("message", result.id, "--json").document
    assert document["asked_to_stop_at"]


@pytest.mark.parametrize("end", [raise_if_cancelled, lambda: 1 / 0])
def test_followed_task_is_cancelled_without_a_history(
    define: Define, settings: Any, end: Any
) -> None:
    set_options(settings, HISTORY=None)
    result = define_job(define, lambda: cancel(result) or end()).enqueue()
    assert get_queue().message_status(GROUP, result.id).state == "waiting"

    run_until_empty()

    assert get_queue().message_status(GROUP, result.id).state == "cancelled"
