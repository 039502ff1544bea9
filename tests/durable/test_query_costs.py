"""Tests that statements read a bounded number of rows, whatever the tables' statistics say."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import pytest
from django.apps import apps
from django.db import connection, connections, transaction

from groupqueue import Outgoing, get_queue, publish, publish_many
from groupqueue.core.identifiers import new_id
from groupqueue.outbox import backlog, queries, sql
from groupqueue.outbox.durable import checkpoints
from groupqueue.outbox.durable.idleness import IdleDetector
from groupqueue.outbox.models import (
    HandledMessages,
    InboxRecord,
    KeptCheckpoint,
    KeptMessage,
    OutgoingMessage,
    QueueState,
)
from groupqueue.testing import run_until_empty
from tests.durable.conftest import (
    ALL_DATABASES,
    ON_POSTGRESQL,
    count_rows,
    new_relay,
    payloads,
    publish_range,
    record,
    relay,
)
from tests.durable.sql_helpers import other_session, run
from tests.outbox.row_helpers import unsent

ROWS = 2000
TABLES = [model._meta.db_table for model in apps.get_app_config("groupqueue_outbox").get_models()]


def count_reads(operation: Callable[[], object]) -> int:
    """Return the rows and pages that an operation reads, or on SQLite a tenth of its steps."""
    if connection.vendor == "sqlite":
        steps: list[None] = []
        connection.ensure_connection()
        with pytest.MonkeyPatch.context() as patch:  # A time limit has its own progress handler.
            patch.setattr(
                "groupqueue.database.query_timeouts._limit_sqlite", contextlib.nullcontext
            )
            connection.connection.set_progress_handler(lambda: steps.append(None), 1)
            operation()
        connection.connection.set_progress_handler(None, 0)
        return len(steps) // 10
    before = read_counters()
    operation()
    return read_counters() - before


def read_counters() -> int:
    if connection.vendor == "mysql":
        names = "Variable_name LIKE 'Handler_read%' OR Variable_name = 'Handler_icp_attempts'"
        return sum(int(value) for _, value in run(f"SHOW SESSION STATUS WHERE {names}"))
    run("SELECT pg_stat_force_next_flush()")
    own = "WHERE schemaname = current_schema()"
    [(count,)] = run(
        f"SELECT (SELECT sum(seq_tup_read) FROM pg_stat_user_tables {own})"
        f" + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes {own})"
    )
    return int(count)


def fill_other_tables() -> None:
    """Add rows that no operation has a reason to read."""
    deep, key = queries.get_group_key("deep"), queries.get_queue_key("default")
    OutgoingMessage.objects.bulk_create(
        OutgoingMessage(
            message_id=new_id(), queue=queue, group_key=deep, size=0, published_ms=0, refused=reason
        )
        for queue, reason in (("default", "conflict"), ("other", ""))
        for _ in range(ROWS)
    )
    InboxRecord.objects.bulk_create(
        InboxRecord(message_id=new_id(), queue_key=key, seen_ms=2**60) for _ in range(ROWS)
    )
    HandledMessages.objects.bulk_create(
        HandledMessages(queue="default", group_key=number, token=1, handled_ms=2**60)
        for number in range(ROWS)
    )
    QueueState.objects.bulk_create(
        QueueState(queue_key="other", name_key=number, value="0") for number in range(ROWS)
    )


def gather_statistics(rows_left: int) -> None:
    """Let the planner see tables that are large on disk but have just been emptied."""
    if connection.vendor == "postgresql":
        for table in TABLES:
            run(f"ALTER TABLE {table} SET (autovacuum_enabled = off)")
    publish_range(ROWS // 4, "earlier")
    fill_other_tables()
    get_queue().purge("earlier")
    for model in (OutgoingMessage, InboxRecord, HandledMessages, QueueState):
        spared = list(model.objects.order_by("-pk").values_list("pk", flat=True)[:rows_left])
        model.objects.exclude(pk__in=spared)._raw_delete("default")
    for number in range(rows_left):
        publish("t", 0, group=f"left-{number}", delay=3600)
    for table in TABLES:
        if connection.vendor == "postgresql":
            run(f"VACUUM (ANALYZE, TRUNCATE off) {table}")
        elif connection.vendor == "mysql":
            run(f"ALTER TABLE {table} STATS_AUTO_RECALC = 0")
            run(f"ANALYZE TABLE {table}")
        else:
            run(f"ANALYZE {table}")
    for model in (HandledMessages, QueueState):
        model.objects.all()._raw_delete("default")


@ALL_DATABASES
@pytest.mark.parametrize(
    "rows_seen",
    [1, *(pytest.param(n, marks=[pytest.mark.long, pytest.mark.extended]) for n in (0, 2))],
)
def test_cost_is_independent_of_the_backlog_and_the_statistics(
    rows_seen, snapshots, monkeypatch
) -> None:
    # A slow machine would otherwise leave thousands of rows for the polls that are measured.
    monkeypatch.setattr("groupqueue.outbox.commit_times.MAX_SECONDS_AFTER_COMMIT", 300)
    gather_statistics(rows_seen)
    queue, table = get_queue(), new_relay()
    record("once", once=True)
    for group in ("deep", "b"):
        queue.pause(group)
    publish_range(ROWS, "deep")
    publish_many(Outgoing("t", 0, group=f"idle-{n}", delay=3600) for n in range(ROWS // 2))
    fill_other_tables()
    relay(table)
    relay(table)  # Rows that were sent while a check was suspended wait for the next check.
    detector = IdleDetector("default", "default")
    detector.is_idle([b"unchanged"])
    reminders = [publish("t", 0, group="deep", delay=3600) for _ in range(3)]

    def relay_one_row() -> None:
        with unsent():
            publish("t", 0, group="deep")
        table.poll()

    def handle_twice() -> None:
        for number in range(2):
            publish("once", number, group="once")
            run_until_empty()

    def cancel_in_a_transaction() -> None:
        with transaction.atomic():
            assert queue.cancel(reminders[1])

    def purge_a_small_group() -> None:
        publish("t", 0, group="small")
        assert queue.purge("small") == 1

    operations = {
        "publish": lambda: publish("t", 0, group="deep"),
        "publish several": lambda: publish_many(Outgoing("t", 0, group=g) for g in ("deep", "b")),
        "check new rows": table.poll,
        "idle poll": table.poll,
        "detect idleness": lambda: detector.is_idle([b"unchanged"]),
        "relay": relay_one_row,
        "once": handle_twice,
        "cancel": lambda: queue.cancel(reminders[0]),
        "cancel in a transaction": cancel_in_a_transaction,
        "reschedule": lambda: queue.reschedule(reminders[2], delay=7200),
        "purge": purge_a_small_group,
        "find a task": lambda: backlog.find_unfinished("default", reminders[2]),
    }

    reads = {name: count_reads(operation) for name, operation in operations.items()}

    assert {name: count for name, count in reads.items() if count > ROWS / 4} == {}
    assert (
        count_reads(lambda: run(f"SELECT max(size) FROM {KeptMessage._meta.db_table}")) > ROWS / 4
    )


@ALL_DATABASES
def test_request_reads_a_bounded_part_of_its_groups_backlog(monkeypatch) -> None:
    monkeypatch.setattr(queries, "MAX_BATCH_ROWS", 5)
    with unsent(), monkeypatch.context() as patch:
        patch.setattr(queries, "MAX_BATCH_ROWS", 500)
        publish_range(ROWS, "a")
        publish_range(ROWS, "b")

    reads = count_reads(lambda: publish_many(Outgoing("t", 0, group=group) for group in "ab"))

    assert reads < ROWS / 2


@ON_POSTGRESQL
def test_dead_rows_behind_an_old_snapshot_are_read_per_group_rather_than_per_message() -> None:
    with other_session() as dump:
        dump.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        publish_range(500)
        get_queue().purge("group")

        assert count_reads(lambda: publish_range(100)) < 5 * 500


@ON_POSTGRESQL
def test_checking_rows_does_not_update_them(snapshots) -> None:
    publish_range(3)
    relay()
    snapshots.flush()

    assert relay() == 3
    assert set(KeptMessage.objects.values_list("checked", flat=True)) == {0}


@ON_POSTGRESQL
@pytest.mark.parametrize("cause", ["late commit", "reset sequence"])
def test_lost_row_is_found_although_higher_keys_have_been_checked(snapshots, cause) -> None:
    table = KeptMessage._meta.db_table
    relay()
    before = snapshots.save()
    publish("t", "lost", group="group")
    snapshots.restore(before)
    run(f"CREATE TABLE hidden AS SELECT * FROM {table}; DELETE FROM {table}")
    with other_session() as slow:
        if cause == "late commit":
            slow.execute(f"BEGIN; INSERT INTO {table} SELECT * FROM hidden")
        publish_range(2, "other")
        relay()
        if cause == "reset sequence":
            get_queue().purge("other")
            relay()
            slow.execute(f"BEGIN; INSERT INTO {table} SELECT * FROM hidden")
        slow.execute("COMMIT")

    relay()

    assert payloads() == ["lost"]


@ON_POSTGRESQL
def test_rows_are_checked_again_after_an_older_relay_has_noticed_a_loss() -> None:
    publish_range(2)
    relay()
    stored = KeptCheckpoint.objects.get()
    checkpoint = checkpoints.read(new_relay()._keeper._rows)

    assert checkpoint.covered > 0
    assert checkpoint._replace(number=stored.number + 1).covered == 0


@ON_POSTGRESQL
@pytest.mark.parametrize("is_durable", [True, False])
@pytest.mark.usefixtures("kept_at_once")
def test_row_that_a_crash_returned_to_the_outbox_is_stored_once(
    configure, default_client, is_durable
) -> None:
    with unsent():
        publish("t", 0, group="group")
    row = OutgoingMessage.objects.get()
    relay()
    KeptMessage.objects.all().delete()
    row.save()
    default_client.delete(*default_client.keys("*:relayed:*"))  # The outage lasted over a minute.
    configure(DURABLE=is_durable)

    publish("t", 1, group="group")

    assert (payloads(), count_rows()[0]) == ([0, 1], 0)


@ON_POSTGRESQL
@pytest.mark.usefixtures("kept_at_once")
def test_only_the_move_commits_without_a_flush() -> None:
    run("CREATE TABLE seen (operation text, setting text)")
    run(
        "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO seen"
        " VALUES (TG_OP, current_setting('synchronous_commit')); RETURN NULL; END $$"
    )
    run(
        f"CREATE TRIGGER note AFTER INSERT OR DELETE ON {KeptMessage._meta.db_table}"
        " FOR EACH ROW EXECUTE FUNCTION note()"
    )
    publish("t", 0, group="group")
    publish_range(2)
    get_queue().purge("group")

    assert set(run("SELECT * FROM seen")) == {("INSERT", "off"), ("DELETE", "on")}


@ON_POSTGRESQL
@pytest.mark.parametrize("options", [{}, {"server_side_binding": True, "prepare_threshold": 0}])
@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.usefixtures("kept_at_once")
def test_planner_settings_apply_to_one_statement(options, is_atomic) -> None:
    settings = connection.settings_dict
    other = type(connections["default"])({**settings, "OPTIONS": settings["OPTIONS"] | options})
    original, connections["default"] = connections["default"], other
    query = "SELECT current_setting('enable_seqscan'), current_setting('enable_sort'), %s::text"
    try:
        run("SET enable_sort = off")
        with transaction.atomic() if is_atomic else contextlib.nullcontext():
            assert sql.select("default", query, ["100%"]) == [("off", "off", "100%")]
            assert sql.select("default", query, [""], {}) == [("on", "off", "")]
        publish_range(2)
        assert count_rows() == (0, 2)
    finally:
        other.close()
        connections["default"] = original
