"""Tests that publishing leaves the application's transaction and session alone."""

from __future__ import annotations

import contextlib
import signal
import threading
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import (
    IntegrityError,
    OperationalError,
    ProgrammingError,
    connection,
    connections,
    transaction,
)
from django.http import HttpRequest, HttpResponse
from django.test import AsyncClient
from django.test.utils import CaptureQueriesContext
from django.urls import path

from groupqueue import Outgoing, apublish, get_queue, handler, publish, publish_many
from groupqueue.outbox import commit_times, queries
from groupqueue.outbox.models import KeptMessage
from groupqueue.testing import run_until_empty
from groupqueue.transport.deadlines import time_limit
from support.servers import wait_until
from tests.durable.conftest import ALL_DATABASES, ON_POSTGRESQL, logged_actions, payloads, relay
from tests.durable.sql_helpers import FUNCTION, TABLE, connected_with, other_session, run
from tests.outbox.outbox_databases import SERVERS
from tests.worker.databases import PostgreSQL, migrate_outbox

WITH_PGBOUNCER = pytest.mark.parametrize("database", [SERVERS[0], SERVERS[-1]], indirect=True)
IN_AND_OUTSIDE_ATOMIC = pytest.mark.parametrize(
    "block", [transaction.atomic, contextlib.nullcontext]
)


def view(_request: HttpRequest, status: int) -> HttpResponse:
    publish("t", status, group="group")
    async_to_sync(apublish)("t", status + 1, group="group")
    transaction.set_rollback(status >= 400)
    return HttpResponse(status=status)


urlpatterns = [path("<int:status>", view)]


@pytest.fixture(autouse=True)
def warm_up(configure, database) -> None:
    configure(PIPELINE_COMMIT=True)  # It must have no effect.
    publish("t", 0, group="warm-up")


def run_before_listing(expression: str) -> None:
    [(definition,)] = run(f"SELECT pg_get_functiondef('{FUNCTION}'::regproc)")
    run(definition.replace("RETURN QUERY", f"PERFORM {expression}; RETURN QUERY"))


@WITH_PGBOUNCER
@pytest.mark.parametrize("options", [{}, {"server_side_binding": True}, {"pool": True}])
def test_statements_are_single_and_use_djangos_cursor(options, snapshots) -> None:
    """Proxies route a query by its first statement, and query caches watch Django's cursor."""
    text = "'; \\ %s é"
    with connected_with(**options):
        with CaptureQueriesContext(connection) as captured:
            publish("t", text, group="group")
            with transaction.atomic():
                publish_many(Outgoing("t", 1, group=group) for group in ("group", text))
        statements = [query["sql"].split("*/")[-1].strip() for query in captured]
    verbs = [statement.split()[0] for statement in statements]
    assert verbs == ["INSERT", "SELECT", "BEGIN", "INSERT", "COMMIT", "SELECT"]
    assert FUNCTION in statements[-1]
    assert payloads() == [text, 1]
    snapshots.flush()
    relay()
    assert (payloads(), payloads(text)) == ([text, 1], [1])


@ON_POSTGRESQL
@pytest.mark.parametrize("threshold", [None, 0, 1])
def test_server_side_binding_hides_no_statement_from_django(threshold) -> None:
    def count_statements(group: str) -> int:
        with CaptureQueriesContext(connection) as captured:
            publish("t", 0, group=group, delay=3600)  # Keeping its row needs planner settings.
        return len(captured)

    expected = count_statements("client")
    with connected_with(server_side_binding=True, prepare_threshold=threshold):
        assert count_statements("'; 100% %s $1") == expected
        assert connection.connection.prepare_threshold == threshold


@ALL_DATABASES
def test_rollbacks_discard_their_messages() -> None:
    with contextlib.suppress(KeyError), transaction.atomic():
        publish("t", "outer", group="group")
        raise KeyError
    with transaction.atomic():
        publish("t", 0, group="group")
        with contextlib.suppress(KeyError), transaction.atomic():
            publish("t", "inner", group="group")
            raise KeyError
        publish("t", 1, group="group")
        run("/* manual */ SAVEPOINT by_hand")
        publish("t", "manual", group="group")
        run("ROLLBACK TO SAVEPOINT by_hand")
        publish("t", 2, group="group")
    relay()

    assert payloads() == [0, 1, 2]


@ON_POSTGRESQL
def test_errors_and_the_drivers_savepoints_discard_their_messages() -> None:
    with transaction.atomic():
        publish("t", 0, group="group")
        with contextlib.suppress(Exception), transaction.atomic():
            publish("t", "failed", group="group")
            run("SELECT 1 / 0")
        publish("t", 1, group="group")
        with contextlib.suppress(KeyError), connection.connection.transaction():
            publish("t", "driver", group="group")
            raise KeyError
    relay()

    assert payloads() == [0, 1]


@ON_POSTGRESQL
def test_each_database_commits_its_own_rows(configure, monkeypatch) -> None:
    other = PostgreSQL()
    options = other.settings()["OPTIONS"]
    monkeypatch.setitem(connections.settings, "b", connection.settings_dict | {"OPTIONS": options})
    try:
        migrate_outbox("b")
        configure(OUTBOX=["default", "b"])
        with contextlib.suppress(KeyError), transaction.atomic():
            publish("t", "outer", group="group")
            with transaction.atomic(using="b"):
                publish("t", "outer too", group="group")
                publish("t", "inner", group="group", using="b")
            raise KeyError
        relay()
    finally:
        connections["b"].close()
        del connections["b"]
        other.drop()

    assert payloads() == ["inner"]


@ON_POSTGRESQL
def test_atomic_requests_under_asgi(settings, monkeypatch) -> None:
    settings.ROOT_URLCONF, settings.MIDDLEWARE = __name__, []
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", value=True)

    for status in (200, 400, 202):
        async_to_sync(AsyncClient().get)(f"/{status}")

    assert payloads() == [200, 201, 202, 203]


@ON_POSTGRESQL
@IN_AND_OUTSIDE_ATOMIC
def test_publishing_before_migrate(configure, block) -> None:
    def migrate(target: str) -> None:
        call_command("migrate", "groupqueue_outbox", target, verbosity=0)
        configure()  # Like a new process, forget what the database has.

    migrate("0005")
    with block():
        publish("t", 0, group="group")
    assert payloads() == [0]

    migrate("zero")
    with block(), pytest.raises(ProgrammingError, match=queries.LAST_MIGRATION[1]):
        publish("t", 1, group="group")


@WITH_PGBOUNCER
def test_serialization_failure_discards_the_messages() -> None:
    start = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SELECT * FROM notes"
    write = "INSERT INTO notes DEFAULT VALUES"
    failure = pytest.raises(OperationalError, match="could not serialize")
    with other_session() as other, failure as caught, transaction.atomic():
        run(f"{start}; {write}")
        publish("t", 0, group="group")
        other.execute(f"BEGIN; {start}; {write}; COMMIT")
    publish("t", 1, group="group")
    relay()

    assert (caught.value.__cause__.sqlstate, payloads()) == ("40001", [1])


@WITH_PGBOUNCER
@pytest.mark.parametrize("failing", ["commit", "insert", "autocommit"])
def test_failure_raises_and_leaves_the_connection_usable(failing) -> None:
    run("CREATE TABLE late (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    if failing != "commit":
        run(f"ALTER TABLE {TABLE} ADD CHECK (size < 500)")
    block = contextlib.nullcontext() if failing == "autocommit" else transaction.atomic()

    with pytest.raises(IntegrityError), block:  # noqa: PT012
        run("INSERT INTO late VALUES (1), (1)" if failing == "commit" else "SELECT 1")
        publish("t", "x" * 500, group="group")
    publish("t", 1, group="group")

    assert (payloads(), run("SELECT * FROM late")) == ([1], [])


@ON_POSTGRESQL
def test_overdue_insert_is_cancelled_even_if_the_driver_cannot_do_that(monkeypatch) -> None:
    monkeypatch.setattr(connection.Database, "capabilities", None, raising=False)
    waiting = f"SELECT 1 FROM pg_locks WHERE relation = '{TABLE}'::regclass AND NOT granted"
    with other_session() as other, connected_with():
        other.execute(f"BEGIN; LOCK {TABLE}")
        run("SELECT 1")
        with pytest.raises(OperationalError), time_limit(0.5):
            publish("t", 0, group="group")
        connection.close()

        wait_until(lambda: not run(waiting), "the insert to be cancelled")


@ON_POSTGRESQL
def test_once_handler_publishes_with_its_commit() -> None:
    handler("first", once=True)(lambda _: publish("t", 0, group="group"))
    get_queue().purge("warm-up")
    get_queue().pause("group")
    publish("first", 0, group="first")

    run_until_empty()

    assert payloads() == [0]


@ON_POSTGRESQL
def test_transaction_begun_in_sql_is_neither_committed_nor_aborted() -> None:
    run(f"DROP FUNCTION {FUNCTION}")
    run("BEGIN")
    run("INSERT INTO notes DEFAULT VALUES")

    publish("t", 0, group="group")

    assert run("SELECT count(*) FROM notes") == [(1,)]
    run("ROLLBACK")
    assert run("SELECT count(*) FROM notes") == [(0,)]


@ON_POSTGRESQL
def test_failed_insert_in_a_savepoint_does_not_roll_back_the_outer_block() -> None:
    run(f"ALTER TABLE {TABLE} ADD CHECK (size < 500)")

    with transaction.atomic():
        run("INSERT INTO notes DEFAULT VALUES")
        with contextlib.suppress(IntegrityError, KeyError), transaction.atomic():
            publish("t", "x" * 500, group="group")
            raise KeyError

    assert run("SELECT count(*) FROM notes") == [(1,)]


@ON_POSTGRESQL
@IN_AND_OUTSIDE_ATOMIC
def test_signal_during_the_commit_is_not_turned_into_a_database_error(block) -> None:
    # Like a flush to disk, this trigger lets the commit succeed despite a cancel request.
    run(
        "CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
        " PERFORM pg_sleep(60); RETURN NULL; EXCEPTION WHEN query_canceled THEN RETURN NULL; END $$"
    )
    run(
        f"CREATE CONSTRAINT TRIGGER stall AFTER INSERT ON {TABLE} INITIALLY DEFERRED"
        " FOR EACH ROW EXECUTE FUNCTION stall()"
    )
    [(pid,)] = run("SELECT pg_backend_pid()")
    stalled = f"SELECT 1 FROM pg_stat_activity WHERE pid = {pid} AND wait_event = 'PgSleep'"

    interrupted = threading.Event()

    def handle_signal(_number: int, frame: Any) -> None:
        # psycopg only cleans up after an interrupt that arrives while it waits for the server.
        if frame.f_code.co_name.startswith("wait") and not interrupted.is_set():
            interrupted.set()
            raise KeyboardInterrupt

    def send_signal() -> bool:
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        return interrupted.wait(1)  # Each signal restarts psycopg's poll, which delays the handler.

    def interrupt(cursor: Any) -> None:
        wait_until(lambda: cursor.execute(stalled).fetchall(), "the commit to start")
        wait_until(send_signal, "the commit to be interrupted")

    with other_session() as other, contextlib.ExitStack() as stack:
        previous = signal.signal(signal.SIGUSR1, handle_signal)
        stack.callback(signal.signal, signal.SIGUSR1, previous)
        thread = threading.Thread(target=interrupt, args=[other.cursor])
        stack.callback(thread.join)
        thread.start()
        with pytest.raises(KeyboardInterrupt), block():
            publish("t", 0, group="group")

    assert run("SELECT pg_backend_pid()") == [(pid,)]
    relay()
    assert payloads() == [0]


@ON_POSTGRESQL
@pytest.mark.long
@IN_AND_OUTSIDE_ATOMIC
def test_slow_listing_keeps_the_session_and_its_locks(block, monkeypatch) -> None:
    monkeypatch.setattr(commit_times, "MAX_SECONDS_AFTER_COMMIT", 60)
    run_before_listing("pg_sleep(1.5)")
    run("SELECT pg_advisory_lock(pg_backend_pid())")

    with block():
        publish("t", 0, group="group")

    assert run("SELECT pg_advisory_unlock(pg_backend_pid())") == [(True,)]
    assert payloads() == [0]


@ON_POSTGRESQL
@IN_AND_OUTSIDE_ATOMIC
def test_publishing_needs_only_the_drivers_public_interface(block, monkeypatch) -> None:
    session = connection.connection
    public = {"autocommit", "close", "closed", "commit", "cursor", "fileno", "info", "adapters"}

    class PublicSession:
        __slots__ = ()
        __class__ = type(session)

        def __getattr__(self, name: str) -> Any:
            assert name in public
            return getattr(session, name)

        def __setattr__(self, name: str, value: Any) -> None:
            assert name == "autocommit"
            session.autocommit = value

    with monkeypatch.context() as patch:
        patch.setattr(connections["default"], "connection", PublicSession())
        with block():
            publish("t", 0, group="group")

    assert payloads() == [0]


@WITH_PGBOUNCER
@pytest.mark.parametrize("fault", ["pg_sleep(600)", "pg_terminate_backend(pg_backend_pid())"])
@IN_AND_OUTSIDE_ATOMIC
def test_failed_listing_does_not_fail_the_commit(fault, block, monkeypatch) -> None:
    run_before_listing(fault)
    monkeypatch.setattr(commit_times, "MAX_SECONDS_AFTER_COMMIT", 0.3)
    hooks = []

    with block():
        publish("t", 0, group="group")
        transaction.on_commit(lambda: hooks.extend(run("SELECT 1")))

    assert hooks == [(1,)]
    assert (relay(), payloads()) == (1, [0])


@WITH_PGBOUNCER
def test_listing_outlasts_the_functions_lock_timeout() -> None:
    def unlock_afterwards(execute, statement, *arguments):
        try:
            return execute(statement, *arguments)
        finally:
            if FUNCTION in statement:
                other.execute("COMMIT")

    with other_session() as other, connection.execute_wrapper(unlock_afterwards):
        other.execute(f"BEGIN; LOCK {KeptMessage._meta.db_table}")
        publish("t", 0, group="group")

    assert payloads() == [0]


@ON_POSTGRESQL
def test_missing_function_is_not_called_by_every_commit() -> None:
    run(f"DROP FUNCTION {FUNCTION}")

    with CaptureQueriesContext(connection) as captured:
        publish("t", 0, group="group")
        publish("t", 1, group="group")

    assert sum(FUNCTION in query["sql"] for query in captured) == 1
    assert payloads() == [0, 1]


@ON_POSTGRESQL
def test_each_connection_that_a_time_limit_closes_is_logged(monkeypatch, caplog) -> None:
    run_before_listing("pg_sleep(600)")
    monkeypatch.setattr(commit_times, "MAX_SECONDS_AFTER_COMMIT", 0.5)
    sessions = set(run("SELECT pg_backend_pid()"))

    while len(sessions) < 3:  # On a slow machine, the time can run out before the listing starts.
        publish("t", 0, group="group")
        sessions.update(run("SELECT pg_backend_pid()"))

    assert logged_actions(caplog).count("database_connection_closed") == 2
