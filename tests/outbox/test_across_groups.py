"""Tests for `once` with batches that span several groups, on each database backend."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from asgiref.sync import sync_to_async
from django.db import IntegrityError, transaction

from groupqueue import Delivery, get_queue, handler, publish, signals
from groupqueue.core.calls import Settlement
from groupqueue.outbox.inbox import queries as inbox_queries
from groupqueue.outbox.models import HandledMessages, InboxRecord
from groupqueue.outbox.sql import execute
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.dispatch.planner import Planner
from tests.outbox.inbox_helpers import (
    commit_without_ack,
    database,  # noqa: F401 - a fixture
    effects,
)
from tests.outbox.lease_helpers import release
from tests.worker.local_worker import LocalWorker

pytestmark = pytest.mark.usefixtures("default_client", "database", "django_db_setup")

GROUPS = ("a", 'b "quoted", {é}\\', "c")


def declare(hook: Callable[[], object] = list, *, is_async: bool = False) -> list[list[int]]:
    calls = []

    def insert(deliveries: list[Delivery]) -> None:
        calls.append(sorted(delivery.payload for delivery in deliveries))
        for delivery in deliveries:
            execute("default", "INSERT INTO notes VALUES (%s)", [delivery.payload])
        hook()

    register = handler("add", once=True, batch=10, across_groups=True)
    register(sync_to_async(insert) if is_async else insert)
    return calls


def publish_round(first: int) -> None:
    for number, group in enumerate(GROUPS, first):
        publish("add", number, group=group)


def claim_all() -> LocalWorker:
    """Return a worker that has claimed and prepared the first message of each group."""
    worker = LocalWorker(concurrency=2)
    for held in worker.claim(9):
        worker.prepare(held)
    return worker


def get_heads(worker: LocalWorker) -> list[Delivery]:
    return [held.deliveries[0] for held in worker.table.all()]


def prefetch_all() -> LocalWorker:
    """Return a worker that has queued a separate call for each group."""
    worker = claim_all()
    worker.table.enqueue(HandlerCall.of([held]) for held in worker.table.all())
    return worker


def handle_together(worker: LocalWorker) -> list[str | None]:
    """Handle the leases as one batch, splitting it as a worker would. Return the outcomes."""
    planner = Planner(worker.table, use_windows=False)
    for held in worker.table.all():
        planner.batcher.add(held)
    planner.batcher.stop_gathering()
    while planner.batcher.waiting:
        worker.table.enqueue([planner.batcher.take()])
        worker.run_next()
        planner.update(0.0)
    return worker.outcomes


def test_already_handled_messages_are_excluded_from_batch() -> None:
    calls = declare()
    publish_round(0)
    commit_without_ack(legacy=True)
    worker = claim_all()
    assert handle_together(worker) == ["ack"] * 3
    release(worker)
    publish_round(3)
    publish("add", 6, group="new")

    assert run_until_empty().processed == 7

    assert calls == [[0], [1, 2], [3, 4, 5, 6]]
    assert InboxRecord.objects.count() == 7
    fences = HandledMessages.objects.all()
    assert {bytes(fence.place).decode() for fence in fences} == {*GROUPS, "new"}
    assert len({fence.token for fence in fences}) == 4


def test_losing_one_lease_rolls_back_whole_batch() -> None:
    calls = declare(lambda: worker.lose(worker.table.all()[2]))
    publish_round(0)
    worker = claim_all()

    assert handle_together(worker)[:2] == ["ack", "ack"]

    assert calls[0] == [0, 1, 2]
    assert effects() == [0, 1]


def test_stale_lease_is_rejected_without_failing_other_groups() -> None:
    calls = declare()
    publish_round(0)
    worker = claim_all()
    get_queue().purge("c")
    publish("add", 9, group="c")
    run_until_empty()

    assert handle_together(worker)[:2] == ["ack", "ack"]

    assert calls == [[9], [0], [1]]


def test_inbox_write_fails_if_fencing_token_changed_since_it_was_read() -> None:
    declare(is_async=True)
    publish_round(0)
    run_until_empty()
    publish_round(3)
    deliveries = get_heads(claim_all())
    fences = inbox_queries.read("default", deliveries).fences
    changed = fences | {b"c": fences[b"c"]._replace(token=1)}

    for batch in (deliveries, deliveries[2:]):
        for outdated in (changed, {b"a": fences[b"a"]}, {}):
            with pytest.raises(IntegrityError), transaction.atomic():
                inbox_queries.record("default", batch, outdated)
    inbox_queries.record("default", deliveries, fences)

    assert InboxRecord.objects.count() == 6


def test_inbox_prefetch_saves_queries_without_causing_duplicate_writes(monkeypatch) -> None:
    calls = declare()
    publish_round(0)
    worker = prefetch_all()
    overtaken = worker.table.all()[2]
    worker.run_next()
    get_transport().settle(Settlement.release(overtaken.lease))
    run_until_empty()

    with monkeypatch.context() as patch:
        patch.setattr(inbox_queries, "read", None)  # Any further read fails.
        worker.run_next()
    worker.run_next()

    assert calls == [[0], [2], [1], [2]]
    assert effects() == [0, 1, 2]


def test_concurrent_handlers_do_not_prefetch_the_same_inbox_rows(monkeypatch) -> None:
    declare()
    publish_round(0)
    worker = prefetch_all()
    read, requested = inbox_queries.read, []

    def read_while_second_starts(using: str, deliveries: list[Delivery]) -> inbox_queries.State:
        requested.append([delivery.payload for delivery in deliveries])
        if len(requested) == 1:
            worker.run_next()
        return read(using, deliveries)

    monkeypatch.setattr(inbox_queries, "read", read_while_second_starts)
    worker.run_next()
    worker.run_next()

    assert requested == [[0, 1, 2], [1]]
    assert effects() == [0, 1, 2]


def test_inbox_is_not_prefetched_if_a_signal_receiver_could_switch_databases(request) -> None:
    def switch_tenant(**_: object) -> None:
        pass

    signals.message_started.connect(switch_tenant)
    request.addfinalizer(lambda: signals.message_started.disconnect(switch_tenant))
    declare()
    publish_round(0)
    worker = prefetch_all()

    worker.run_next()

    assert effects() == [0]
    assert [call.inbox for call in worker.table.queued] == [None, None]


def test_forced_shutdown_releases_messages_acknowledged_in_an_uncommitted_transaction() -> None:
    outcomes = []

    def interrupt() -> None:
        for delivery in get_heads(worker):
            delivery.acknowledge()
        with worker.table.closing() as settlements:
            outcomes.extend(settlement.outcome for settlement in settlements.values())

    declare(interrupt)
    publish_round(0)
    worker = claim_all()

    handle_together(worker)

    assert outcomes == ["release"] * 3
