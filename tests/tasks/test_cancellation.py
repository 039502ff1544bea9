"""Tests for cancelling tasks. tests/durable/test_cancellation.py covers losses."""

from __future__ import annotations

import datetime
from typing import Any

import pytest
import redis
from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.auth.models import Group
from django.db import transaction
from django.test import TestCase
from django.utils import timezone

from groupqueue import Outgoing, Snooze, get_queue, publish, publish_many
from groupqueue.core import calls
from groupqueue.core.calls.tasks import Cancellation
from groupqueue.core.settlements import Settlement
from groupqueue.exceptions import InvalidArgument, ServerUnavailable, TaskCancelled
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.tasks import acancel, araise_if_cancelled, cancel, progress, raise_if_cancelled
from groupqueue.testing import capture_published, run_until_empty
from groupqueue.transport.connections import get_transport
from tests.configuration import configure_queue
from tests.management.conftest import run_cli
from tests.shards.conftest import Configure, configure, group_in_shard, reshard  # noqa: F401
from tests.tasks import shop
from tests.tasks.conftest import Define
from tests.tasks.job_helpers import define_job

pytestmark = pytest.mark.usefixtures("default_client")


def assert_cancelled(result: Any, attempts: int = 0) -> None:
    result.refresh()
    assert (result.status, result.attempts) == ("FAILED", attempts)
    assert [error.exception_class for error in result.errors].count(TaskCancelled) == 1
    assert result.errors[-1].exception_class is TaskCancelled
    assert result.finished_at
    assert not get_queue().check_integrity().faults


# Waiting tasks


@pytest.mark.parametrize("index", range(3))
def test_other_tasks_of_the_group_keep_their_order(index: int) -> None:
    results = [shop.charge.enqueue(17, cents) for cents in range(3)]

    assert cancel(results[index].id) is cancel(results[index]) is True

    assert_cancelled(results[index])
    run_until_empty()
    assert shop.calls == [(17, cents) for cents in range(3) if cents != index]


@pytest.mark.parametrize("delay_days", [0, 40])
def test_ungrouped_task_gets_a_result_with_the_usual_retention(
    delay_days: int, default_client: redis.Redis
) -> None:
    run_after = timezone.now() + datetime.timedelta(days=delay_days) if delay_days else None
    result = shop.note.using(run_after=run_after).enqueue("text")

    assert async_to_sync(acancel)(result.id)

    assert_cancelled(result)
    assert run_until_empty(advance_parked=True).processed == 0
    assert 0 < default_client.ttl(f"{get_queue().prefix}:result:{result.id}") <= 86_400
    assert run_cli("message", result.id, "--json").document["state"] == "cancelled"


@pytest.mark.parametrize(("max_attempts", "state"), [(1, "halted"), (2, "parked")])
def test_cancelling_a_failed_task_unblocks_its_group(
    define: Define, max_attempts: int, state: str
) -> None:
    options = f"max_attempts={max_attempts}, backoff=(3600, 3600), on_exhausted='halt'"
    result = define_job(define, lambda: 1 / 0, options).enqueue()
    shop.charge.enqueue(17)
    run_until_empty(raise_errors=False)
    assert get_queue().explain("order:17").state == state

    assert cancel(result)

    assert_cancelled(result, attempts=1)
    assert result.errors[0].exception_class is ZeroDivisionError
    assert run_until_empty().processed == 1


def test_task_deep_in_its_group_is_found_despite_a_redrive() -> None:
    def publish_filler() -> list[str]:
        return publish_many(Outgoing("filler", n, group="order:17") for n in range(2000))

    queue = get_queue()
    queue.skip("order:17", publish_filler()[0])
    result = shop.charge.enqueue(17)
    publish_filler()
    request = Cancellation("order:17", result.id, 86_400_000)
    status, cursor = queue.perform(calls.tasks.cancel_message(queue.prefix, request))
    assert status == "more"  # The task is the first unread message.
    assert run_cli("redrive", "--all").code == 0

    while status == "more":
        status, cursor = queue.perform(calls.tasks.cancel_message(queue.prefix, request, cursor))

    assert (status, queue.peek("order:17").depth) == ("ok", 4000)
    assert_cancelled(result)


def test_cancellation_and_redrive_do_not_make_coalescing_drop_a_message() -> None:
    queue = get_queue()
    dead, _, cancelled, survivor = publish_many(Outgoing("t", n, group="g") for n in range(4))
    queue.skip("g", dead)
    lease = get_transport().claim("worker", 3600)
    assert lease
    queue.perform(calls.tasks.cancel_message(queue.prefix, Cancellation("g", cancelled)))
    run_cli("redrive", "--all")

    request = calls.worker.Survivor(lease._replace(id=survivor), 2, 0)
    [reply] = queue.perform(calls.worker.supersede(queue.prefix, [request]))

    assert (reply[0], queue.peek("g").depth) == ("moved", 3)


def test_finished_unknown_and_other_messages_are_left_alone() -> None:
    finished = shop.charge.enqueue(17)
    run_until_empty()
    message_id = publish("topic", None, group=None)

    assert not any(map(cancel, [finished, message_id, "0" * 32, "", "\0\udcff"]))

    assert shop.charge.get_result(finished.id).status == "SUCCESSFUL"
    assert get_queue().peek(message_id).depth == 1
    with pytest.raises(InvalidArgument):
        cancel(None)  # type: ignore[arg-type]


def test_task_without_a_stored_result_is_cancelled_through_its_result(
    define: Define, default_client: redis.Redis
) -> None:
    result = define_job(define, pytest.fail, "result_retention=0").enqueue()

    assert cancel(result)

    assert run_until_empty().processed == 0
    assert not default_client.keys("*:result:*")


def test_cancelling_frees_the_dedup_key() -> None:
    charge = shop.charge.using(dedup_key="key")
    first = charge.enqueue(17)
    cancel(first)

    second = charge.enqueue(17)

    assert charge.enqueue(17).id == second.id != first.id
    assert run_until_empty().processed == 1


@pytest.mark.parametrize("backend", ["ImmediateBackend", "DummyBackend"])
def test_other_backends_have_nothing_to_cancel(define: Define, settings: Any, backend: str) -> None:
    settings.TASKS = {"default": {"BACKEND": f"groupqueue.tasks.{backend}"}}
    result = define_job(define, raise_if_cancelled).enqueue()

    assert cancel(result) is cancel(result.id) is False
    assert not result.errors


def test_captured_task_does_not_reach_redis(default_client: redis.Redis) -> None:
    with capture_published():
        assert not cancel(shop.charge.enqueue(17))

    assert not default_client.keys()


@pytest.mark.parametrize("until", ["mark_migrating", "seal", ""])
def test_cancellation_survives_resharding(configure: Configure, until: str) -> None:  # noqa: F811
    charge = shop.charge.using(group=group_in_shard(1, 2))
    early, late, _ = (charge.enqueue(17, cents) for cents in range(3))
    assert cancel(early.id)
    reshard(2, until=until)

    assert cancel(late.id)

    reshard(2)
    run_until_empty()
    assert shop.calls == [(17, 2)]
    assert_cancelled(early)
    assert_cancelled(late)


# Transactions and the outbox


@pytest.mark.parametrize("options", [{}, {"OUTBOX": True}, {"OUTBOX": True, "DURABLE": True}])
class TestTransactions:
    @pytest.mark.django_db(transaction=True)
    def test_task_is_cancelled_before_its_commit(self, settings: Any, options: Any) -> None:
        configure_queue(settings, **options)
        with transaction.atomic():
            alone = shop.note.enqueue("text")
            results = [shop.charge.enqueue(17, cents) for cents in range(3)]
            assert cancel(results[1].id)
            assert cancel(alone)

        run_until_empty()

        assert shop.calls == [(17, 0), (17, 2)]
        assert_cancelled(results[1])
        assert_cancelled(alone)
        assert not OutgoingMessage.objects.exists()

    @pytest.mark.django_db
    def test_cancelling_works_in_a_test_case(self, settings: Any, options: Any) -> None:
        configure_queue(settings, **options)
        with TestCase.captureOnCommitCallbacks(execute=True):
            sent = shop.charge.enqueue(17)
            finished = shop.fail.using(priority=1).enqueue()
        unsent = shop.charge.enqueue(17)
        get_queue().purge(finished.id)

        assert [cancel(sent), cancel(unsent), cancel(finished)] == [True, True, False]

        assert run_until_empty().processed == 0
        assert_cancelled(sent)
        assert_cancelled(unsent)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("is_atomic", [False, True])
def test_task_is_cancelled_in_the_outbox(settings: Any, *, is_atomic: bool) -> None:
    configure_queue(settings, OUTBOX=True, MAX_GROUP_DEPTH=1)
    results = [shop.charge.enqueue(17, cents) for cents in range(3)]
    assert OutgoingMessage.objects.count() == 2

    assert (transaction.atomic(cancel) if is_atomic else cancel)(results[1].id)

    assert OutgoingMessage.objects.count() == 1 + is_atomic
    assert_cancelled(results[1])
    run_until_empty()
    assert shop.calls == [(17, 0), (17, 2)]
    assert not OutgoingMessage.objects.exists()


# Claimed tasks


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("is_async", [False, True])
def test_running_task_stops_and_once_rolls_back(
    define: Define, finished: list[Any], *, is_async: bool
) -> None:
    def work() -> None:
        raise_if_cancelled()
        Group.objects.create(name="rolled back")
        answers.append(cancel(result.id))

    answers: list[bool] = []
    source = "def job(): work(); check()"
    if is_async:
        source = "async def job(): await to_async(work)(); await acheck()"
    names = {"check": raise_if_cancelled, "acheck": araise_if_cancelled, "to_async": sync_to_async}
    job = define(f"@task(group='order:17', once=True)\n{source}", work=work, **names).job
    result = job.enqueue()
    shop.charge.enqueue(17)

    run = run_until_empty(advance_parked=True)

    assert (answers, run.processed, run.failures) == ([False], 1, ())
    assert_cancelled(result, attempts=1)
    assert [item.status for item in finished] == ["FAILED", "SUCCESSFUL"]
    assert not Group.objects.exists()
    assert (get_queue().snapshot().dead_letters, cancel(result)) == (0, False)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("source", ["def job(): work()", "async def job(): await awork()"])
def test_commit_hook_cannot_cancel_a_once_task(
    define: Define, finished: list[Any], source: str
) -> None:
    def stop() -> None:
        raise TaskCancelled

    def work() -> None:
        Group.objects.create(name="committed")
        transaction.on_commit(stop)

    jobs = define(f"@task(once=True)\n{source}", work=work, awork=sync_to_async(work))
    result = jobs.job.enqueue()

    run = run_until_empty(raise_errors=False, advance_parked=True)

    result.refresh()
    assert (run.processed, result.status, Group.objects.count()) == (1, "SUCCESSFUL", 1)
    assert [sent.status for sent in finished] == ["SUCCESSFUL"]


def test_task_may_wrap_the_error_of_its_check(define: Define) -> None:
    def work() -> None:
        cancel(result)
        try:
            raise_if_cancelled()
        except Exception as error:
            raise ExceptionGroup("wrapped", [error]) from None

    result = define_job(define, work, "max_attempts=1, on_exhausted='halt'").enqueue()

    run_until_empty()

    assert_cancelled(result, attempts=1)
    assert not get_queue().halted()


@pytest.mark.parametrize("error", [None, OSError(), Snooze(3600)])
def test_task_that_never_checks_can_succeed_but_is_not_repeated(
    define: Define, settings: Any, error: Exception | None
) -> None:
    def work() -> None:
        assert not cancel(result)
        if error:
            raise error

    configure_queue(settings, HISTORY={"count": 100})
    result = define_job(define, work, "backoff=(3600, 3600)").enqueue()
    shop.charge.enqueue(17)

    run_until_empty(raise_errors=False)

    assert shop.calls == [(17, 100)]
    outcomes = [entry.outcome for entry in get_queue().history("order:17").entries]
    assert outcomes == ["handled", "cancelled" if error else "handled"]
    result.refresh()
    assert result.status == ("FAILED" if error else "SUCCESSFUL")
    assert [item.exception_class for item in result.errors[-1:]] == [TaskCancelled] * bool(error)


@pytest.mark.parametrize("ending", ["given back", "worker died"])
def test_claimed_task_is_never_claimed_again(ending: str) -> None:
    result, transport = shop.charge.enqueue(17), get_transport()
    lease = transport.claim("worker", 3600)
    assert lease

    assert not cancel(result)

    if ending == "given back":
        transport.perform(calls.worker.settle(transport.prefix, Settlement.release(lease)))
    else:
        transport.recover("worker", 0, is_dead=True)
    assert run_until_empty().processed == 0
    assert_cancelled(result, attempts=1)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("stops", [False, True])
def test_running_task_frees_its_dedup_key_only_by_stopping(
    define: Define, settings: Any, *, stops: bool
) -> None:
    def work() -> None:
        assert not cancel(result)
        assert job.enqueue().id == result.id
        if stops:
            raise_if_cancelled()

    configure_queue(settings, OUTBOX=True, DURABLE=True)
    job = define_job(define, work, "dedup_key='key'")
    result = job.enqueue()
    run_until_empty()

    assert (job.enqueue().id != result.id) is stops


@pytest.mark.parametrize("ending", ["released", "worker died"])
def test_interrupted_task_keeps_its_dedup_key(ending: str) -> None:
    charge = shop.charge.using(dedup_key="key")
    result = charge.enqueue(17)
    transport = get_transport()
    lease = transport.claim("worker", 3600)
    assert lease
    assert not cancel(result)

    if ending == "released":
        transport.settle(Settlement.release(lease))
    else:
        transport.recover("worker", 0, is_dead=True)

    assert charge.enqueue(17).id == result.id
    assert run_until_empty().processed == 0


@pytest.mark.django_db(transaction=True)
def test_once_task_that_has_committed_cannot_be_cancelled(
    define: Define, settings: Any, default_client: redis.Redis
) -> None:
    configure_queue(settings, OUTBOX=True, DURABLE=True)
    job = define_job(define, lambda: shop.calls.append("charged"), "once=True, dedup_key='key'")
    result = job.enqueue()
    before_run = {key: default_client.dump(key) for key in default_client.scan_iter()}
    run_until_empty()
    default_client.flushdb()  # As if the worker had died before its acknowledgement.
    for key, value in before_run.items():
        default_client.restore(key, 0, value)

    assert not cancel(result)

    job.enqueue()
    run_until_empty()
    result.refresh()
    assert (shop.calls, result.status) == (["charged"], "SUCCESSFUL")


def test_checks_are_throttled_and_survive_an_outage(
    define: Define, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any, **__: Any) -> None:
        attempts.append(None)
        raise ServerUnavailable

    attempts: list[None] = []
    monkeypatch.setattr(progress, "CHECK_SECONDS", 3600)
    monkeypatch.setattr(calls.tasks, "report_task", fail)
    define_job(define, lambda: [raise_if_cancelled() for _ in range(1000)]).enqueue()

    assert run_until_empty().processed == 1
    assert len(attempts) == 1


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("is_durable", [False, True])
@pytest.mark.parametrize("state", ["waiting", "running", "merged"])
def test_cancellation_outlasts_a_long_dedup_window(
    define: Define, settings: Any, default_client: redis.Redis, state: str, *, is_durable: bool
) -> None:
    def work() -> None:
        assert run_cli("cancel", result.id, "--yes").code == 0
        progress.report_progress(1)
        raise TaskCancelled

    configure_queue(settings, DEDUP_WINDOW="7d", OUTBOX=is_durable, DURABLE=is_durable)
    job = define_job(define, work, f"coalesce={state == 'merged'}")
    if state == "merged":
        job.enqueue()
    result = job.using(dedup_key="key").enqueue()
    if state == "waiting":
        cancel(result)
    run_until_empty()
    for _ in range(2):  # Linking a duplicate sets the final TTL of earlier merged tasks.
        with transaction.atomic():
            job.using(dedup_key="other").enqueue()

    prefix = get_queue().prefix
    dedup_end = default_client.pexpiretime(f"{prefix}:dedup:key")
    assert default_client.pexpiretime(f"{prefix}:task:{result.id}") >= dedup_end > 0
