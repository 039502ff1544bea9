"""Tests that a slow or failing row, group or step delays only itself."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest
from django.db import OperationalError, connection, transaction

from groupqueue import Outgoing, get_queue, publish, publish_many
from groupqueue.core import calls
from groupqueue.database import query_timeouts
from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox import commit_times, failures, queries
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.outbox.models import HandledMessages, KeptMessage, OutgoingMessage, QueueState
from groupqueue.outbox.senders import backlog
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.transport.redis import RedisTransport
from tests.durable.conftest import (
    ALL_DATABASES,
    ALL_SERVERS,
    ON_MYSQL,
    ON_POSTGRESQL,
    count_rows,
    logged_actions,
    new_relay,
    payloads,
    publish_range,
    record,
    relay,
)
from tests.durable.sql_helpers import other_session, run
from tests.outbox.row_helpers import unsent
from tests.worker.traces import wait_until

GROUPS = "abcde"
BOTH_MODES = pytest.mark.parametrize("is_durable", [True, False])


def finish_all() -> None:
    while lease := get_transport().claim("worker", 60):
        get_transport().ack(lease)


@contextlib.contextmanager
def locked(model: Any, message_id: str) -> Iterator[None]:
    key = model.objects.get(message_id=message_id).pk
    with other_session() as other:
        other.execute("BEGIN")
        other.execute(f"SELECT id FROM {model._meta.db_table} WHERE id = {key} FOR UPDATE")
        yield


@pytest.fixture
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten only the waits for a lock, so that a slow machine can't cause a timeout."""
    monkeypatch.setattr(failures, "RETRY_TIMEOUT_SECONDS", 60)
    monkeypatch.setattr(failures, "BATCH_TIMEOUT_SECONDS", 60)
    is_mysql = connection.vendor == "mysql"
    run("SET innodb_lock_wait_timeout = 1" if is_mysql else "SET lock_timeout = 20")


@BOTH_MODES
@pytest.mark.parametrize("fault", ["corrupt row", "key of the wrong type"])
def test_failing_group_does_not_stop_the_others(
    configure, default_client, caplog, monkeypatch, *, is_durable, fault
) -> None:
    configure(DURABLE=is_durable)
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 4)
    with unsent():
        ids = publish_many(Outgoing("t", n, group=group) for n in range(2) for group in GROUPS)
    row, key = OutgoingMessage.objects.get(message_id=ids[1]), f"{get_queue().prefix}:q:b"
    if fault == "corrupt row":
        OutgoingMessage.objects.filter(pk=row.pk).update(envelope=b"{\n")
    else:
        default_client.set(key, "text")
    table = new_relay()

    relay(table)
    publish("t", 2, group="b")

    assert [payloads(group) for group in "acde"] == [[0, 1]] * 4
    assert logged_actions(caplog).count("row_failed") == 1
    assert ids[1] in caplog.text
    row.save()
    default_client.delete(key)
    wait_until(lambda: table.poll() and payloads("b"), "the group to be retried")
    assert payloads("b") == [0, 1, 2]


@ALL_SERVERS
@pytest.mark.usefixtures("short_timeouts")
@pytest.mark.usefixtures("kept_at_once")
def test_locked_rows_do_not_stop_the_others_from_being_deleted(configure, caplog) -> None:
    ids = publish_range(2)
    finish_all()
    with locked(KeptMessage, ids[0]):
        assert get_queue().cancel(publish("t", 0, group="other", delay=3600))
        assert count_rows() == (0, 1)
    wait_until(lambda: relay() == 0 and count_rows() == (0, 0), "the last row to be deleted")

    configure(DURABLE=False)
    with unsent():
        ids = [publish("t", 0, group=group) for group in "ab"]
    with locked(OutgoingMessage, ids[0]):
        new_relay().poll()
        assert (count_rows(), payloads("a"), payloads("b")) == ((1, 0), [0], [0])
    assert logged_actions(caplog).count("row_failed") == 2


@ON_POSTGRESQL
def test_slow_group_does_not_use_up_the_query_timeout(monkeypatch, caplog) -> None:
    monkeypatch.setattr(query_timeouts, "TIMEOUT_SECONDS", 3600)
    monkeypatch.setattr(failures, "BATCH_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setattr(failures, "RETRY_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setattr(failures, "RETRIES_PER_FULL_TIMEOUT", 1000)
    monkeypatch.setattr(failures, "PROBE_TIMEOUT_SECONDS", 60)
    with unsent():
        slow = publish("t", 0, group="slow")
    table = new_relay()

    with locked(OutgoingMessage, slow):
        table.poll()

    assert ("row_failed" in logged_actions(caplog), table.is_failing) == (True, False)


@pytest.mark.usefixtures("kept_at_once")
def test_corrupt_kept_row_does_not_stop_other_groups_from_being_restored(snapshots, caplog) -> None:
    ids = [publish_range(2, group)[0] for group in GROUPS]
    KeptMessage.objects.filter(message_id=ids[2]).update(envelope=b"{\n")
    snapshots.flush()

    relay()

    assert [payloads(group) for group in GROUPS] == [[0, 1], [0, 1], [], [0, 1], [0, 1]]
    assert "restore group 'c'" in caplog.text


@pytest.mark.parametrize("failing", ["database", "redis", "controls"])
@pytest.mark.usefixtures("kept_at_once")
def test_lost_messages_are_restored_while_another_step_fails(
    snapshots, monkeypatch, caplog, failing
) -> None:
    publish_range(2)
    with unsent():
        publish("t", 0, group="other")
    snapshots.flush()
    perform = RedisTransport.perform

    def fail_in_sql(execute: Any, sql: str, *arguments: Any) -> Any:
        if failing == "database" and "gq_outgoing_queue" in sql:
            raise OperationalError("the database did not respond")
        return execute(sql, *arguments)

    def fail_in_redis(self: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        if (failing, call.script) == ("redis", "publish_with"):
            raise ServerUnavailable("timeout")
        if (failing, call.script) == ("controls", "read_controls"):
            raise RuntimeError
        return perform(self, call)

    monkeypatch.setattr(RedisTransport, "perform", fail_in_redis)
    table = new_relay()
    with connection.execute_wrapper(fail_in_sql):
        wait_until(lambda: table.poll() >= 0 and payloads() == [0, 1], "the restore")

    assert "relay_failed" in logged_actions(caplog)


def test_blocked_group_does_not_hide_the_others(configure, monkeypatch) -> None:
    configure(MAX_GROUP_DEPTH=1)
    monkeypatch.setattr(backlog, "MAX_LISTED_ROWS", 4)
    monkeypatch.setattr(backlog, "MAX_GROUPS_PER_QUERY", 2)
    with unsent():
        publish_range(20, "full")
        publish_many(Outgoing("t", 0, group=group) for group in GROUPS)

    relay()

    assert count_rows() == (19, 6)


@ALL_SERVERS
@pytest.mark.parametrize("options", [{}, {"delay": 60}])
def test_time_limit_after_a_commit_includes_the_database(monkeypatch, caplog, options) -> None:
    monkeypatch.setattr(query_timeouts, "TIMEOUT_SECONDS", 3600)
    monkeypatch.setattr(commit_times, "MAX_SECONDS_AFTER_COMMIT", 0.2)
    monkeypatch.setattr(commit_times, "TOLERANCE_MS", -1)
    table = KeptMessage._meta.db_table
    with other_session() as other:
        other.execute("BEGIN")
        other.execute(f"LOCK TABLE {table}" + " WRITE" * (connection.vendor == "mysql"))
        with transaction.atomic():
            publish("t", 0, group="group", **options)
        assert OutgoingMessage.objects.count() == 1

    assert "outbox_waits" in logged_actions(caplog)
    assert relay() == 1


@ON_MYSQL
def test_tables_may_have_different_collations_and_no_emoji(snapshots) -> None:
    for model, collation in (
        (OutgoingMessage, "utf8mb3_general_ci"),
        (KeptMessage, "utf8mb4_unicode_ci"),
        (HandledMessages, "utf8mb4_unicode_520_ci"),
        (QueueState, "latin1_swedish_ci"),
    ):
        charset = collation.partition("_")[0]
        run(f"ALTER TABLE {model._meta.db_table} CONVERT TO CHARSET {charset} COLLATE {collation}")
    handled = record(once=True)
    get_queue().pause("\N{ROCKET}", "\N{ROCKET}")
    for number in range(2):
        publish("t", number, group="group", dedup_key="\N{ROCKET}")
    publish("t", 2, group="group")
    relay()
    snapshots.flush()
    relay()
    run_until_empty()

    assert handled == [0, 2]
    assert "\\U0001f680" in OutgoingMessage.objects.get().refused


@pytest.fixture
def set_full(default_client: Any) -> Iterator[Any]:
    """Fill or free the server. A limit in bytes would depend on what earlier tests have left."""
    yield lambda is_full: default_client.config_set("maxmemory", int(is_full))
    default_client.config_set("maxmemory", 0)


def test_group_that_does_not_fit_is_handled_while_it_is_restored(
    snapshots, default_client, monkeypatch, set_full
) -> None:
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 5)
    publish_range(100)
    handled, table = record(), new_relay()
    relay(table)
    snapshots.flush()
    perform, has_failed = RedisTransport.perform, []

    def limit_memory(self: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        # The arguments of a call take memory too.
        sent = call.arguments[6] if call.script == "restore" else 0
        set_full(default_client.llen(f"{get_queue().prefix}:q:group") + sent > 42)
        return perform(self, call)

    monkeypatch.setattr(RedisTransport, "perform", limit_memory)

    def take_turns() -> bool:
        table.poll()
        has_failed.append(table.is_failing)
        run_until_empty()
        return len(handled) >= 100

    # A postponement would lapse in the end, so count the turns.
    wait_until(lambda: take_turns() or len(has_failed) > 100, "the group to be handled")

    assert handled == list(range(100))
    assert any(has_failed)


@ALL_DATABASES
def test_lost_messages_can_be_purged_while_redis_is_full(snapshots, set_full) -> None:
    publish_range(2)
    saved = snapshots.save()
    ids = publish_range(3)
    publish("t", "scheduled", group="group", delay=3600)
    stale = KeptRows("default", "default")
    rows = stale.read(stale.list_groups(["group"], 10), {})
    snapshots.restore(saved)
    set_full(True)

    assert get_queue().purge("group") == 5

    set_full(False)
    late = [row for row in rows if row.envelope.id in ids]
    marker, prefix = calls.durable.Marker(), get_queue().prefix
    get_queue().perform(
        calls.durable.restore(prefix, marker, stale.database, late, arrival="fair", rest="")
    )
    relay()
    assert (payloads(), get_queue().scheduled().total, count_rows()) == ([], 1, (0, 1))


def test_cutoff_spares_lost_messages_while_redis_is_full(snapshots, set_full) -> None:
    publish_range(2)
    cutoff = get_queue().explain("group").cutoff
    saved = snapshots.save()
    publish("t", "lost", group="group")
    snapshots.restore(saved)
    set_full(True)

    assert get_queue().purge("group", cutoff=cutoff) == 2

    set_full(False)
    relay()
    assert (payloads(), count_rows()) == (["lost"], (0, 1))


@ALL_DATABASES
@pytest.mark.parametrize("reader", ["publisher", "reschedule", "relay"])
def test_tail_that_has_just_been_cancelled_is_not_taken_for_a_loss(monkeypatch, reader) -> None:
    ids, perform, scripts = publish_range(8, delay=3600), RedisTransport.perform, []
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 3)

    def cancel_the_tail_first(self: RedisTransport, call: calls.ScriptCall[Any]) -> Any:
        scripts.append(call.script)
        names_rows = call.script == "publish_with" or (
            call.script == "check_kept" and call.arguments[-1]
        )
        if names_rows and len(ids) > 3:
            assert get_queue().cancel(ids.pop(0 if reader == "relay" else -1))
        return perform(self, call)

    monkeypatch.setattr(RedisTransport, "perform", cancel_the_tail_first)
    if reader == "publisher":
        assert get_queue().cancel(publish("t", 0, group="group", delay=3600))
    elif reader == "reschedule":
        assert get_queue().reschedule(ids[0], delay=60)
    else:
        relay()

    assert len(ids) < 8
    assert "restore" not in scripts
