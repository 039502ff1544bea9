"""Tests for `once` with failovers, operator actions and connection settings, on each database."""

# ruff: noqa: F811 - fixtures are imported

from __future__ import annotations

import contextlib
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import redis
from django.db import OperationalError, close_old_connections, connection, connections, transaction
from django.db.models import F
from django.db.models.signals import post_delete, post_save
from django.db.transaction import TransactionManagementError

from groupqueue import Delivery, get_queue, handler, publish
from groupqueue.exceptions import StaleLease
from groupqueue.outbox import queries
from groupqueue.outbox.inbox import queries as inbox_queries
from groupqueue.outbox.models import HandledMessages, InboxRecord, OutgoingMessage
from groupqueue.testing import run_until_empty
from groupqueue.worker.execution.exactly_once import STALE_READS_HINT
from groupqueue.worker.execution.inbox import is_recorded
from tests.outbox.inbox_helpers import (
    commit_without_ack,
    database,  # noqa: F401 - a fixture
    declare,
    effects,
    expire,
    prune,
)
from tests.outbox.lease_helpers import claim, release, work
from tests.worker.databases import (
    SERVERS,
    Database,
    PostgreSQL,
    requires_postgresql,
)

pytestmark = pytest.mark.usefixtures("default_client", "database", "django_db_setup")


def work_in_another_thread() -> str:
    def run() -> str:
        with contextlib.closing(connections["default"]):
            return work(claim())

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(run).result()


@pytest.mark.parametrize("options", [{}, {"batch": 2}, {"is_async": True}], ids=str)
def test_messages_are_handled_once_after_failover_loses_acks(
    default_client: redis.Redis, options: Any
) -> None:
    declare(**options)
    for number in range(5):
        publish("add", number, group="group")
    snapshot = {key: default_client.dump(key) for key in default_client.scan_iter()}
    run_until_empty()
    default_client.flushdb()
    for key, value in snapshot.items():
        default_client.restore(key, 0, value)
    publish("add", 5, group="group")

    assert run_until_empty().processed == 6
    assert effects() == [0, 1, 2, 3, 4, 5]


@pytest.mark.parametrize("database", SERVERS, indirect=True)
@pytest.mark.parametrize("commits", [False, True])
def test_crashed_message_is_undecided_while_its_transaction_may_commit(*, commits: bool) -> None:
    deliveries: list[Delivery] = []

    @handler("add")
    def keep(delivery: Delivery) -> None:
        deliveries.append(delivery)

    publish("add", 1, group="group")
    run_until_empty()

    def check() -> bool | None:
        with ThreadPoolExecutor(1) as pool:
            answer = pool.submit(is_recorded, "default", deliveries[0])
            pool.submit(connections.close_all)
        return answer.result()

    with transaction.atomic():
        inbox_queries.record("default", deliveries, {})
        assert check() is None
        transaction.set_rollback(not commits)

    assert check() is commits
    assert inbox_queries.probe("default", deliveries[0]) is commits
    assert InboxRecord.objects.count() == commits


@requires_postgresql
@pytest.mark.parametrize("database", [PostgreSQL], indirect=True)
def test_probe_does_not_take_a_failed_read_for_an_open_transaction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    deliveries: list[Delivery] = []

    @handler("add", once=True)
    def keep(delivery: Delivery) -> None:
        deliveries.append(delivery)

    def time_out(*_: object) -> None:
        with connection.cursor() as cursor:
            cursor.execute("DO $$ BEGIN RAISE lock_not_available; END $$")

    publish("add", 1, group="group")
    run_until_empty()
    monkeypatch.setattr(inbox_queries, "read", time_out)

    with pytest.raises(OperationalError):
        inbox_queries.probe("default", deliveries[0])


@pytest.mark.parametrize("legacy", [False, True])
def test_committed_message_is_not_handled_again_after_skip_and_redrive(*, legacy: bool) -> None:
    declare()
    first, _ = (publish("add", number, group="group") for number in (1, 2))
    commit_without_ack(legacy=legacy)
    get_queue().skip("group", first)
    run_until_empty()
    expire()
    prune()

    assert get_queue().redrive() == run_until_empty().processed == 1
    assert effects() == [1, 2]


def test_committed_message_is_not_handled_again_after_an_older_one_is_redriven() -> None:
    declare()
    first, _ = (publish("add", number, group="group") for number in (1, 2))
    get_queue().skip("group", first)
    commit_without_ack()
    get_queue().redrive()

    assert run_until_empty().processed == 2
    assert effects() == [1, 2]


@pytest.mark.parametrize("legacy", [False, True])
def test_committed_message_is_not_handled_again_if_its_group_becomes_concurrent(
    *, legacy: bool
) -> None:
    declare()
    publish("add", 1, group="group")
    commit_without_ack(legacy=legacy)
    publish("add", 2, group="group", width=4)

    assert run_until_empty().processed == 2
    assert effects() == [1, 2]


def test_failed_batch_retries_only_messages_that_were_not_already_handled() -> None:
    declare(lambda: None, lambda: 1 / 0, batch=2)
    _, second = (publish("add", number, group="group") for number in (1, 2))
    commit_without_ack()
    worker = claim(batch=2)

    assert work(worker) == "retry"
    assert [delivery.id for delivery in worker.owned.deliveries[worker.owned.done :]] == [second]
    assert effects() == [1]


def test_transaction_rolls_back_if_handler_returns_after_lease_loss() -> None:
    declare(lambda: worker.lose(worker.owned))
    publish("add", 1, group="group")
    worker = claim()

    assert work(worker) != "ack"
    assert effects() == []
    release(worker)
    run_until_empty()
    assert effects() == [1]


@pytest.mark.parametrize("width", [None, 2])
def test_messages_are_handled_once_even_if_fencing_tokens_go_backwards(width: int | None) -> None:
    declare()
    publish("add", 1, group="group", width=width)
    commit_without_ack()
    HandledMessages.objects.update(token=F("token") + 3_600_000_000)
    publish("add", 2, group="group", width=width)

    assert run_until_empty().processed == 2
    assert effects() == [1, 2]


def test_recent_fence_row_of_a_long_running_worker_survives_pruning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    declare()
    publish("add", 0, group="other")
    run_until_empty()
    next_week_ms = queries.now_ms() + 7 * 86_400_000
    monkeypatch.setattr(queries, "now_ms", lambda: next_week_ms)
    monkeypatch.setattr(inbox_queries, "now_ms", lambda: next_week_ms)
    first = publish("add", 1, group="group")
    publish("add", 2, group="group")
    stale = claim()
    get_queue().release("group")
    get_queue().skip("group", first)
    run_until_empty()

    prune()
    work(stale)

    assert effects() == [0, 2]


def test_stale_worker_cannot_commit_after_a_later_message_was_handled() -> None:
    declare()
    first, _ = (publish("add", number, group="group") for number in (1, 2))
    stale = claim()
    get_queue().release("group")
    get_queue().skip("group", first)
    assert work(claim()) == "ack"

    work(stale)

    assert isinstance(stale.owned.error, StaleLease)
    assert effects() == [2]


@pytest.mark.parametrize("database", SERVERS, indirect=True)
@pytest.mark.parametrize("width", [None, 2])
def test_stuck_handler_does_not_block_the_redelivery(width: int | None) -> None:
    outcomes = []

    def redeliver() -> None:
        get_queue().release("group")
        publish("other", None, group="group", width=width, on_commit=False)
        outcomes.append(work_in_another_thread())

    declare(lambda: None, redeliver)
    publish("add", 1, group="group")
    run_until_empty()
    publish("add", 2, group="group")

    work(claim())

    assert outcomes == ["ack"]
    assert effects() == [1, 2]


def test_transaction_is_recorded_when_autocommit_is_off(database: Database) -> None:
    declare(lambda: publish("other", None, group="next"))
    publish("add", 1, group="group")
    connection.close()
    connection.settings_dict["AUTOCOMMIT"] = False

    commit_without_ack()

    assert database.count_notes() == 1
    assert len(get_queue().peek("next").messages) == 1
    assert not connection.get_autocommit()


def test_autocommit_stays_off_after_reconnect() -> None:
    def publish_after_disconnect() -> None:
        connection.on_commit(connection.close)
        publish("other", None, group="next")

    declare(publish_after_disconnect)
    publish("add", 1, group="group")
    connection.close()
    connection.settings_dict["AUTOCOMMIT"] = False

    commit_without_ack()

    connection.close()
    assert not connection.get_autocommit()
    assert effects() == [1]
    assert not OutgoingMessage.objects.exists()


def test_inbox_sends_no_model_signals() -> None:
    senders = []

    def receiver(sender: object, **_: object) -> None:
        senders.append(sender)

    declare()
    publish("add", 1, group="group")
    with contextlib.ExitStack() as stack:
        for signal in (post_save, post_delete):
            signal.connect(receiver)
            stack.callback(signal.disconnect, receiver)
        run_until_empty()
        expire()
        prune()

    assert (effects(), senders) == ([1], [])
    assert InboxRecord.objects.count() == HandledMessages.objects.count() == 0


@pytest.mark.parametrize("is_async", [False, True])
def test_close_old_connections_in_handler_does_not_end_the_transaction(*, is_async: bool) -> None:
    declare(close_old_connections, is_async=is_async)
    publish("add", 1, group="group")

    assert run_until_empty().processed == 1
    assert effects() == [1]


def test_error_from_a_handler_closing_its_database_connection_is_not_transient() -> None:
    declare(connections.close_all)
    publish("add", 1, group="group")
    worker = claim()

    assert work(worker) == "retry"
    assert isinstance(worker.owned.error, TransactionManagementError)
    assert not worker.source.queue.policy.is_outage(worker.owned.error)
    assert effects() == []


@pytest.mark.parametrize("is_always_stale", [False, True])
def test_outdated_read_of_the_inbox_is_retried_or_reported(
    monkeypatch: pytest.MonkeyPatch, *, is_always_stale: bool
) -> None:
    declare()
    publish("add", 1, group="group")
    run_until_empty()
    publish("add", 2, group="group")
    read = inbox_queries.read
    has_caught_up = False

    def miss_the_fence_row(using: str, deliveries: list[Delivery]) -> inbox_queries.State:
        nonlocal has_caught_up
        if has_caught_up:
            return read(using, deliveries)
        has_caught_up = not is_always_stale
        return inbox_queries.State(fences={}, handled_ids=set())

    monkeypatch.setattr(inbox_queries, "read", miss_the_fence_row)
    worker = claim()
    outcome = work(worker)

    if is_always_stale:
        assert STALE_READS_HINT in str(worker.owned.error)
        assert effects() == [1]
    else:
        assert (outcome, effects()) == ("ack", [1, 2])
