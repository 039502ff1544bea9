"""Tests that coalescing misses no change when Redis loses messages whose rows are still pending."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
from django.db import connection

from groupqueue import handler, publish, registry
from groupqueue.conf import get_config
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox.durable import journal
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.queues import get_queue
from groupqueue.tasks import cancel
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.execution import exactly_once
from support.servers import wait_for_next_ms
from tests.configuration import configure_queue
from tests.durable.conftest import count_rows, record_loss, relay
from tests.shards.conftest import group_in_shard
from tests.tasks.job_helpers import define_jobs, plan
from tests.worker.local_worker import LocalWorker


@pytest.fixture(autouse=True)
def _durable(transactional_db, default_client, settings) -> None:
    configure_queue(settings, OUTBOX=True, DURABLE=True)


@pytest.mark.parametrize("is_lost_first", [False, True])
def test_cancelling_a_lost_survivor_discards_no_other_call(
    define, default_client, is_lost_first
) -> None:
    jobs = define_jobs(define)
    jobs.job.enqueue()
    survivor = jobs.job.enqueue()
    plan()
    rows = KeptRows("default", "default")
    prefix = get_config("default").prefix
    if is_lost_first:
        changes = get_queue().run(journal.read_journal(rows, prefix))
        default_client.flushdb()
        journal.apply_changes(rows, changes)
    else:
        get_queue().run(journal.apply_journal(rows, prefix))
        assert sum(count_rows()) == 1
        default_client.flushdb()
    relay()

    cancel(survivor)
    run_until_empty()

    assert jobs.calls == [1]


def test_resent_message_that_once_skips_replaces_no_other(default_client, monkeypatch) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    handled: list[Any] = []
    handler("t", once=True, coalesce=True)(lambda delivery: handled.append(delivery.payload))
    publish("t", "committed last", group="group")
    slow_row = OutgoingMessage.objects.get()
    OutgoingMessage.objects.all().delete()
    default_client.flushdb()
    publish("t", "committed first", group="group")
    worker = LocalWorker()
    worker.run_call(worker.start(*worker.claim()))
    default_client.flushdb()
    slow_row.save()

    relay()
    run_until_empty()

    assert handled == ["committed first", "committed last"]


def test_once_run_from_before_a_loss_does_not_stand_in_for_a_later_merge(
    define, default_client
) -> None:
    jobs = define_jobs(define, once=True, result_retention=0)
    jobs.job.enqueue()
    slow_row = OutgoingMessage.objects.get()  # Its transaction will commit during the next run.
    OutgoingMessage.objects.all().delete()
    default_client.flushdb()
    jobs.job.enqueue()
    worker = LocalWorker()
    early_call = worker.start(*worker.claim())
    default_client.flushdb()
    slow_row.save()
    relay()
    assert len(plan()) == 1

    worker.run_call(early_call)

    assert jobs.calls == [1]
    assert not early_call.is_committed


@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_once_run_that_cannot_verify_its_lease_uses_no_attempt(define, keyword) -> None:
    jobs = define_jobs(define, keyword, once=True, max_attempts=1)
    result = jobs.job.enqueue()

    replies = [ServerUnavailable("down"), True]
    with mock.patch.object(exactly_once, "_owns_lock", side_effect=replies):
        run_until_empty()
        run_until_empty(advance_parked=True)

    assert jobs.calls == [1, 1]
    assert jobs.job.get_result(result.id).return_value == 100


def test_merging_keeps_the_database_connection(define, monkeypatch) -> None:
    job = define_jobs(define, once=True).job
    job.enqueue()
    survivor = job.enqueue()
    closed = []

    with monkeypatch.context() as patch:
        patch.setattr(connection, "close", lambda: closed.append(True))
        assert [call.deliveries[0].id for call in plan()] == [survivor.id]

    assert not closed


def test_once_run_that_would_not_be_restored_commits_after_a_loss(
    define, default_client, settings
) -> None:
    configure_queue(settings, OUTBOX=True, DURABLE=False)
    define_jobs(define, once=True, result_retention=0).job.enqueue()
    worker = LocalWorker()
    call = worker.start(*worker.claim())
    default_client.flushdb()

    worker.run_call(call)

    assert call.is_committed


def test_superseded_message_runs_if_its_survivor_is_lost_for_good(
    default_client, monkeypatch, settings
) -> None:
    configure_queue(settings, OUTBOX=True, DURABLE=False)
    monkeypatch.setattr(registry, "_handlers", {})
    handled: list[Any] = []

    @handler("t", once=True, coalesce=True, max_attempts=1)
    def handle(delivery) -> None:
        if delivery.payload == "lost":
            raise ValueError
        handled.append(delivery.payload)

    publish("t", "replicated", group="group")
    replica = {key: default_client.dump(key) for key in default_client.scan_iter()}
    publish("t", "lost", group="group")
    run_until_empty(raise_errors=False)
    assert not handled
    default_client.flushdb()
    for key, value in replica.items():
        default_client.restore(key, 0, value)

    run_until_empty()

    assert handled == ["replicated"]


@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize(("keyword", "shards"), [("def", 1), ("async def", 2)])
def test_stalled_sender_does_not_replace_a_newer_call_after_a_loss(
    define, default_client, settings, *, once, keyword, shards
) -> None:
    configure_queue(settings, OUTBOX=True, DURABLE=True, SHARDS=shards)
    jobs = define_jobs(define, keyword, group=group_in_shard(shards - 1, of=shards), once=once)
    relay()  # Stores the layout, so that the first call isn't rejected.
    with mock.patch.object(
        RedisTransport, "perform", autospec=True, side_effect=RedisTransport.perform
    ) as perform:
        jobs.job.enqueue(1)
    made = [call.args[1] for call in perform.call_args_list]
    [stalled_call] = [call for call in made if call.script == "publish_with"]
    jobs.job.enqueue(2)
    run_until_empty()
    relay()
    default_client.flushdb()
    record_loss(shard=shards - 1)
    jobs.job.enqueue(3)
    wait_for_next_ms(default_client)  # Within a millisecond, the ids would decide.

    get_transport().perform(stalled_call)
    run_until_empty()

    assert jobs.calls == ([2, 3] if once else [2, 3, 1])


@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize("is_lost", [False, True])
def test_call_that_commits_last_runs_last_despite_its_older_id(
    define, default_client, once, is_lost
) -> None:
    jobs = define_jobs(define, group="g", once=once)
    jobs.job.enqueue(1)
    slow_row = OutgoingMessage.objects.get()
    OutgoingMessage.objects.all().delete()
    default_client.flushdb()
    jobs.job.enqueue(2)
    relay()
    wait_for_next_ms(default_client)  # Within a millisecond, the ids would decide.
    slow_row.save()
    relay()
    if is_lost:
        default_client.flushdb()
        relay()

    run_until_empty()

    assert jobs.calls == ([2, 1] if is_lost and not once else [1])
