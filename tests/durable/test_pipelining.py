"""Tests that a pipelined commit has the same results as an ordinary one."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest
from django.db import IntegrityError, connection, connections, transaction
from django.test.utils import CaptureQueriesContext

from groupqueue import Outgoing, get_queue, handler, publish, publish_many
from groupqueue.outbox import pipelining
from groupqueue.outbox.models import KeptMessage, OutgoingMessage
from groupqueue.testing import run_until_empty
from tests.durable.conftest import ALL_DATABASES, ON_POSTGRESQL, payloads, relay
from tests.durable.test_query_costs import other_session, run

FUNCTION = "groupqueue_outbox_list_groups"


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


@ON_POSTGRESQL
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
@pytest.mark.parametrize("failing", ["commit", "insert", "autocommit"])
def test_failure_raises_and_leaves_the_connection_usable(failing) -> None:
    run("CREATE TABLE late (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    if failing != "commit":
        run(f"ALTER TABLE {OutgoingMessage._meta.db_table} ADD CHECK (size < 500)")
    block = contextlib.nullcontext() if failing == "autocommit" else transaction.atomic()

    with pytest.raises(IntegrityError), block:  # noqa: PT012
        run("INSERT INTO late VALUES (1), (1)" if failing == "commit" else "SELECT 1")
        publish("t", "x" * 500, group="group")
    publish("t", 1, group="group")

    assert (payloads(), run("SELECT * FROM late")) == ([1], [])


@ON_POSTGRESQL
@pytest.mark.parametrize("cause", ["missing", "slow", "terminated"])
def test_failed_listing_does_not_fail_the_commit(cause, monkeypatch) -> None:
    [(definition,)] = run(f"SELECT pg_get_functiondef('{FUNCTION}'::regproc)")
    fault = "pg_sleep(600)" if cause == "slow" else "pg_terminate_backend(pg_backend_pid())"
    run(definition.replace("RETURN QUERY", f"PERFORM {fault}; RETURN QUERY"))
    if cause == "missing":
        run(f"DROP FUNCTION {FUNCTION}")
    monkeypatch.setattr(pipelining, "LISTING_TIMEOUT_SECONDS", 0.2)
    hooks = []

    with transaction.atomic():
        publish("t", 0, group="group")
        transaction.on_commit(lambda: hooks.append("ran"))

    assert (hooks, payloads()) == (["ran"], [0])
    with transaction.atomic():
        assert not connection.connection.autocommit


@ON_POSTGRESQL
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
                other.execute(f"SELECT count(*) FROM {OutgoingMessage._meta.db_table}")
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
