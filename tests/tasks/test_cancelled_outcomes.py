"""Tests that a task that was asked to stop is recorded as cancelled, however it ends."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.db import transaction

from groupqueue import JSONCodec, Reject, Snooze, conf, get_queue, signals
from groupqueue.core import calls
from groupqueue.core.message_history import encode_entry
from groupqueue.core.settlements import Settlement
from groupqueue.exceptions import TaskCancelled
from groupqueue.tasks import cancel, raise_if_cancelled
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.tasks import running
from tests.configuration import configure_queue
from tests.management.conftest import run_cli
from tests.tasks import shop
from tests.tasks.conftest import Define
from tests.tasks.job_helpers import define_job

GROUP = "order:17"
ENDINGS = ("deploy", "timeout", "last timeout", "release", "crash", "skip")
SIGNALS = ("message_failed", "message_dead", "group_halted", "message_expired")


@pytest.fixture(autouse=True)
def _history(default_client: object, settings: Any) -> None:
    configure_queue(settings, HISTORY={"count": 100})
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
    assert queue.message_status(group, result.id).state == "cancelled"
    assert describe(result)["state"] == "cancelled"


def describe(result: Any) -> Any:
    return run_cli("message", result.id, "--json").document


def get_attempt_outcomes(result: Any) -> list[str]:
    return [attempt["outcome"] for attempt in describe(result)["attempts"]]


def store_success(lease: Any) -> None:
    """Store a return value before the settlement, as a worker does for `task_finished`."""
    transport = get_transport()
    value = JSONCodec().encode("django.tasks", "paid", None)
    transport.perform(
        calls.tasks.record_task(
            transport.prefix, lease, "SUCCESSFUL", value, retention_ms=60_000, unrecorded="start"
        )
    )


def end_lease(lease: Any, ending: str) -> None:
    """End a lease whose task has started, and has neither returned nor raised an error."""
    transport = get_transport()
    if ending == "deploy":
        transport.settle(Settlement.release(lease))
    elif ending == "timeout":
        transport.settle(Settlement.crash(lease, 0, "HandlerTimeout"))
    elif ending == "last timeout":
        transport.settle(Settlement.dead(lease, "poison"))
    elif ending == "release":
        get_queue().release(lease.group)
    else:
        transport.recover("worker", 0, is_dead=True)
        if ending == "skip":
            get_queue().skip(lease.group, lease.id)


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
    assert get_attempt_outcomes(result) == ["cancelled"]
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
    assert cancelled.attempts == 0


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
    configure_queue(settings, HISTORY=None)
    result = define_job(define, lambda: cancel(result) or end()).enqueue()
    assert get_queue().message_status(GROUP, result.id).state == "waiting"

    run_until_empty()

    assert get_queue().message_status(GROUP, result.id).state == "cancelled"


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize("ending", ENDINGS)
def test_interrupted_task_keeps_its_attempt(ending: str, *, is_concurrent: bool) -> None:
    def observe() -> tuple[Any, ...]:
        result.refresh()
        return result.worker_ids, result.started_at, result.last_attempted_at

    result = (shop.note.using(concurrency=2) if is_concurrent else shop.charge).enqueue(17)
    lease = claim()
    while_running = observe()
    assert not cancel(result)
    assert not cancel(result)
    assert (observe(), result.status) == (while_running, "RUNNING")

    end_lease(lease, ending)

    assert observe() == while_running  # Even before a worker claims the group.
    assert get_queue().message_status(lease.group, result.id).state == "cancelled"
    run_until_empty()
    assert (observe(), result.worker_ids) == (while_running, ["worker"])
    assert_only_cancelled(result, group=lease.group)
    assert get_attempt_outcomes(result) == ["cancelled"]
    assert get_queue().history(lease.group).entries[0].attempts == 1


@pytest.mark.parametrize("ending", ["given back", "reply lost", "worker died"])
def test_claimed_task_that_never_started_has_no_attempt(ending: str) -> None:
    result = shop.charge.enqueue(17)
    lease = claim()
    assert not cancel(result)

    if ending == "given back":
        unused = Settlement.release(lease)._replace(unused=1)
        get_transport().fetch("worker", [unused], 0, visibility=3600)
    else:
        get_transport().recover("worker", 0, is_dead=ending == "worker died", started=[])
    run_until_empty()

    assert_only_cancelled(result)
    assert (result.attempts, result.started_at) == (0, None)
    assert get_queue().history(GROUP).entries[0].attempts == 0


@pytest.mark.parametrize("is_claimed_again", [False, True])
def test_task_that_is_cancelled_after_a_crash_keeps_its_attempt(*, is_claimed_again: bool) -> None:
    result = shop.charge.enqueue(17)
    end_lease(claim(), "crash")
    if is_claimed_again:
        claim()

    assert cancel(result) is not is_claimed_again

    get_transport().recover("worker", 0)
    run_until_empty()
    assert_only_cancelled(result)
    assert (result.attempts, get_queue().history(GROUP).entries[0].attempts) == (1, 1)
    assert result.started_at


@pytest.mark.parametrize("ending", [*ENDINGS, "error"])
def test_task_whose_success_is_stored_is_handled(sent: list[str], ending: str) -> None:
    queue = get_queue()
    result = shop.charge.enqueue(17)
    lease = claim()
    assert not cancel(result)
    store_success(lease)

    if ending == "error":  # For example, from middleware. The worker sends its own history entry.
        settlement = Settlement.release(lease)._replace(note="cancel failed")
        entry = encode_entry(GROUP, result.id, b"cancelled", 1, ("", None))
        history = b"%b\xfb%b\xfb" % (conf.get_config("default").history.argument.encode(), entry)
        queue.perform(
            calls.worker.fetch(queue.prefix, "w", [settlement], 0, visibility_ms=1, history=history)
        )
    else:
        end_lease(lease, ending)

    assert queue.message_status(GROUP, result.id).state == "handled"
    assert run_until_empty().processed == 0
    result.refresh()
    assert (result.return_value, result.errors, result.attempts) == ("paid", [], 1)
    assert [entry.outcome for entry in queue.history(GROUP).entries] == ["handled"]
    assert queue.message_status(GROUP, result.id).state == describe(result)["state"] == "handled"
    assert get_attempt_outcomes(result) == ["succeeded"]
    counters = queue.snapshot().counters
    assert (counters["acked"], counters.get("cancelled", 0), sent) == (1, 0, [])
    assert not queue.check_integrity().faults


@pytest.mark.parametrize("is_asked", [False, True])
@pytest.mark.parametrize("has_history", [False, True])
def test_attempt_that_stops_is_cancelled_and_earlier_ones_have_failed(
    define: Define, settings: Any, *, is_asked: bool, has_history: bool
) -> None:
    class Stopped(TaskCancelled):
        pass

    def work() -> None:
        if is_asked and len(errors) == 1:
            cancel(result)
        raise errors.pop(0)

    if not has_history:
        configure_queue(settings, HISTORY=None)
    errors = [OSError(), Stopped()]
    result = define_job(define, work).enqueue()

    run_until_empty(raise_errors=False, advance_parked=True)

    assert describe(result)["state"] == "cancelled"
    assert get_attempt_outcomes(result) == ["failed", "cancelled"]


@pytest.mark.parametrize("max_attempts", [1, 2])
def test_attempt_that_failed_before_the_cancellation_stays_failed(
    define: Define, max_attempts: int
) -> None:
    options = f"{max_attempts=}, backoff=(3600, 3600), on_exhausted='halt'"
    result = define_job(define, lambda: 1 / 0, options).enqueue()
    run_until_empty(raise_errors=False)

    assert cancel(result)

    assert get_attempt_outcomes(result) == ["failed"]
