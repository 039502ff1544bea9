"""Tests that a pipelined commit has the same results as an ordinary one."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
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
from django.test import AsyncClient, TestCase
from django.test.utils import CaptureQueriesContext
from django.urls import path

from groupqueue import Outgoing, apublish, get_queue, handler, publish, publish_many
from groupqueue.outbox import commit_times, pipelining, queries
from groupqueue.outbox.models import KeptMessage, OutgoingMessage
from groupqueue.testing import run_until_empty
from groupqueue.transport.deadlines import time_limit
from support.servers import wait_until
from tests.durable.conftest import ALL_DATABASES, ON_POSTGRESQL, payloads, relay
from tests.durable.test_query_costs import other_session, run
from tests.outbox.test_databases import SERVERS
from tests.worker.databases import PostgreSQL, migrate_outbox

FUNCTION, TABLE = "groupqueue_outbox_list_groups", OutgoingMessage._meta.db_table
WITH_PGBOUNCER = pytest.mark.parametrize("database", [SERVERS[0], SERVERS[-1]], indirect=True)


def view(_request: HttpRequest, status: int) -> HttpResponse:
    publish("t", status, group="group")
    async_to_sync(apublish)("t", status + 1, group="group")
    transaction.set_rollback(status >= 400)
    return HttpResponse(status=status)


urlpatterns = [path("<int:status>", view)]


@pytest.fixture(autouse=True)
def pipeline(configure, database, monkeypatch) -> None:
    configure(PIPELINE_COMMIT=True)
    monkeypatch.setattr(pipelining, "MAX_LISTING_AGE_SECONDS", 3600)
    monkeypatch.setattr(pipelining, "LISTING_TIMEOUT_SECONDS", 60)
    publish("t", 0, group="warm-up")


@contextlib.contextmanager
def connected_with(**options: Any) -> Iterator[None]:
    settings, original = connection.settings_dict, connections["default"]
    changed = {"OPTIONS": settings["OPTIONS"] | options, "CONN_MAX_AGE": 0}
    other = connections["default"] = type(original)(settings | changed)
    try:
        yield
    finally:
        other.close()
        other.close_pool()
        connections["default"] = original


def record_queries(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list of the pipelined queries."""
    sent, commit = [], pipelining._commit
    monkeypatch.setattr(pipelining, "_commit", lambda *args: (sent.append(args[2]), commit(*args)))
    return sent


@WITH_PGBOUNCER
@pytest.mark.parametrize("options", [{}, {"server_side_binding": True}, {"pool": True}])
def test_publishing_needs_no_statement_of_its_own(options, snapshots) -> None:
    text = "'; \\ %s é"
    with connected_with(**options):
        with CaptureQueriesContext(connection) as captured:
            publish("t", text, group="group")
            with transaction.atomic():
                publish_many(Outgoing("t", 1, group=group) for group in ("group", text))
                run("SELECT 1")
        assert not [query for query in captured if "groupqueue" in query["sql"]]
        assert "commit" not in vars(connection.connection)
    assert payloads() == [text, 1]
    snapshots.flush()
    relay()
    assert (payloads(), payloads(text)) == ([text, 1], [1])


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
def test_order_is_kept_when_some_rows_are_too_many_to_defer() -> None:
    with transaction.atomic():
        publish("t", 0, group="group")
        publish_many(Outgoing("t", number, group="group") for number in range(1, 150))
        for number in range(150, 300):
            publish("t", number, group="group")

    assert payloads() == list(range(300))


@ON_POSTGRESQL
@pytest.mark.long
def test_ten_thousand_messages_keep_their_order() -> None:
    with transaction.atomic():
        for number in range(10_000):
            publish("t", number, group="group")
    relay()

    assert payloads() == list(range(10_000))


@ON_POSTGRESQL
def test_one_query_serves_several_queues_and_shards(settings, monkeypatch) -> None:
    options = settings.GROUPQUEUE["default"] | {"SHARDS": 3}
    variants = {"sharded": {}, "plain": {"DURABLE": False}, "off": {"PIPELINE_COMMIT": False}}
    settings.GROUPQUEUE = {name: options | variant for name, variant in variants.items()}
    sent = record_queries(monkeypatch)

    with transaction.atomic():
        for number in range(2):
            for name in variants:
                publish_many((Outgoing("t", number, group=g) for g in "abcdef"), queue=name)

    [query] = sent
    assert (query.count(FUNCTION), "SET " in query) == (2, False)
    for name in variants:
        for group in "abcdef":
            assert [m.payload for m in get_queue(name).peek(group).messages] == [0, 1]


@ON_POSTGRESQL
def test_each_database_commits_its_own_rows(configure, monkeypatch) -> None:
    other = PostgreSQL()
    options = other.settings()["OPTIONS"]
    monkeypatch.setitem(connections.settings, "b", connection.settings_dict | {"OPTIONS": options})
    try:
        migrate_outbox("b")
        configure(PIPELINE_COMMIT=True, OUTBOX=["default", "b"])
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
    sent = record_queries(monkeypatch)

    for status in (200, 400, 202):
        async_to_sync(AsyncClient().get)(f"/{status}")

    assert (payloads(), len(sent)) == ([200, 201, 202, 203], 2)


@ON_POSTGRESQL
def test_rows_are_inserted_at_once_in_a_test_case() -> None:
    block = transaction.atomic()
    block._from_testcase = True
    with block:
        with TestCase.captureOnCommitCallbacks(execute=True), transaction.atomic():
            publish("t", 0, group="group")
            assert "commit" not in vars(connection.connection)
        assert payloads() == [0]
        transaction.set_rollback(True)


@ON_POSTGRESQL
@pytest.mark.parametrize("block", [transaction.atomic, contextlib.nullcontext])
def test_publishing_before_migrate(configure, block) -> None:
    def migrate(target: str) -> None:
        call_command("migrate", "groupqueue_outbox", target, verbosity=0)
        configure(PIPELINE_COMMIT=True)  # Like a new process, forget what the database has.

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


@ON_POSTGRESQL
def test_ignored_failure_of_a_deferred_insert_fails_the_commit() -> None:
    run(f"ALTER TABLE {TABLE} ADD CHECK (size < 500)")

    with pytest.raises(IntegrityError), transaction.atomic():  # noqa: PT012
        publish("t", "x" * 500, group="group")
        with contextlib.suppress(IntegrityError), transaction.atomic():
            pytest.fail("the savepoint inserts the row first")
    publish("t", 1, group="group")

    assert payloads() == [1]


@ON_POSTGRESQL
@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("has_run", [False, True])
def test_rows_survive_an_ignored_error_of_an_execute_wrapper(count, has_run) -> None:
    def fail(execute, *arguments):
        if has_run:
            execute(*arguments)
        raise RuntimeError

    with transaction.atomic():
        for number in range(count):
            publish("t", number, group="group")
        with connection.execute_wrapper(fail), pytest.raises(RuntimeError):
            run("SHOW jit")

    assert payloads() == list(range(count))


@ON_POSTGRESQL
def test_rows_survive_a_withdrawn_request_to_roll_back() -> None:
    with transaction.atomic():
        publish("t", 0, group="group")
        transaction.set_rollback(True)
        with pytest.raises(transaction.TransactionManagementError):
            run("SHOW jit")
        transaction.set_rollback(False)

    assert payloads() == [0]


@ON_POSTGRESQL
@pytest.mark.parametrize("function", ["set_config", "SET_CONFIG"])
def test_rows_are_inserted_before_the_search_path_changes(function) -> None:
    with transaction.atomic():
        publish("t", 0, group="group")
        run(f"SELECT {function}('search_path', 'pg_catalog', true)")

    assert payloads() == [0]


@ON_POSTGRESQL
@pytest.mark.parametrize("is_transparent", [True, False])
def test_proxy_of_the_drivers_connection_sees_the_commit(is_transparent, monkeypatch) -> None:
    session, seen = connection.connection, []

    class Proxy:
        __slots__ = ()

        def __getattr__(self, name: str) -> Any:
            if name == "__dict__" and not is_transparent:
                raise AttributeError(name)
            return getattr(session, name)

        def __setattr__(self, name: str, value: Any) -> None:
            setattr(session, name, value)

        def commit(self) -> None:
            seen.append(session.info.transaction_status.name)
            session.commit()

        if is_transparent:
            __class__ = property(lambda _: type(session))

    monkeypatch.setattr(connections["default"], "connection", Proxy())
    sent = record_queries(monkeypatch)
    with transaction.atomic():
        run("SELECT 1")
        publish("t", 0, group="group")

    assert (payloads(), seen[0], len(sent)) == ([0], "INTRANS", is_transparent)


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


@WITH_PGBOUNCER
@pytest.mark.parametrize("cause", ["missing", "slow", "terminated"])
@pytest.mark.parametrize("block", [transaction.atomic, contextlib.nullcontext])
def test_failed_listing_does_not_fail_the_commit(cause, block, monkeypatch) -> None:
    [(definition,)] = run(f"SELECT pg_get_functiondef('{FUNCTION}'::regproc)")
    fault = "pg_sleep(600)" if cause == "slow" else "pg_terminate_backend(pg_backend_pid())"
    run(definition.replace("RETURN QUERY", f"PERFORM {fault}; RETURN QUERY"))
    if cause == "missing":
        run(f"DROP FUNCTION {FUNCTION}")
    monkeypatch.setattr(pipelining, "LISTING_TIMEOUT_SECONDS", 0.2)
    hooks = []

    with block():
        transaction.on_commit(lambda: hooks.extend(run("SELECT 1")))
        publish("t", 0, group="group")
        transaction.on_commit(lambda: hooks.extend(run("SELECT 2")))

    assert (hooks, payloads()) == ([(1,), (2,)], [0])
    with transaction.atomic():
        assert not connection.connection.autocommit


@ON_POSTGRESQL
def test_slow_listing_counts_towards_the_time_limit_of_the_commit(monkeypatch) -> None:
    [(definition,)] = run(f"SELECT pg_get_functiondef('{FUNCTION}'::regproc)")
    run(definition.replace("RETURN QUERY", "PERFORM pg_sleep(600); RETURN QUERY"))
    monkeypatch.setattr(pipelining, "LISTING_TIMEOUT_SECONDS", 0.2)
    monkeypatch.setattr(commit_times, "MAX_SECONDS_AFTER_COMMIT", 0.2)

    publish("t", 0, group="group")

    assert payloads() == []
    assert (relay(), payloads()) == (1, [0])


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


@WITH_PGBOUNCER
def test_blocked_listing_does_not_block_the_commit() -> None:
    with other_session() as other:
        other.execute(f"BEGIN; LOCK {KeptMessage._meta.db_table}")
        with transaction.atomic():
            transaction.on_commit(lambda: other.execute("COMMIT"))
            publish("t", 0, group="group")

    assert payloads() == [0]


@ON_POSTGRESQL
def test_wrappers_of_the_commit_run_around_it(monkeypatch) -> None:
    wrapper, seen = type(connections["default"]), []
    commit = wrapper._commit

    def wrap(self: Any) -> None:
        with other_session() as other:
            for step in (lambda: None, lambda: commit(self)):
                step()
                other.execute(f"SELECT count(*) FROM {TABLE}")
                seen.append(other.fetchone()[0])

    monkeypatch.setattr(wrapper, "_commit", wrap)
    with transaction.atomic():
        publish("t", 0, group="group")

    assert seen == [1, 2]


@ON_POSTGRESQL
def test_rows_of_a_closed_connection_are_not_inserted_by_the_pools_next_user() -> None:
    with connected_with(pool={"min_size": 1, "max_size": 1}):
        with transaction.atomic():
            publish("t", "abandoned", group="group")
            connection.close()
        with transaction.atomic():
            publish("t", 0, group="group")
    relay()

    assert payloads() == [0]


@ON_POSTGRESQL
def test_once_handler_publishes_with_its_commit() -> None:
    handler("first", once=True)(lambda _: publish("t", 0, group="group"))
    get_queue().purge("warm-up")
    get_queue().pause("group")
    publish("first", 0, group="first")

    run_until_empty()

    assert payloads() == [0]


@ON_POSTGRESQL
def test_publishing_does_not_commit_a_transaction_begun_in_sql() -> None:
    run("BEGIN")
    run("CREATE TABLE uncommitted (id int)")
    publish("t", 0, group="group")
    run("ROLLBACK")

    assert "uncommitted" not in connection.introspection.table_names()
