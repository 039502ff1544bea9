"""Tests for database connections that stop responding, and for the locks of a dead host."""

# ruff: noqa: F811 - fixtures are imported

from __future__ import annotations

import contextlib
import select
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from django.db import OperationalError, connection, connections, transaction

from groupqueue import Delivery, Outgoing, get_queue, handler, publish, publish_many
from groupqueue.core.calls import Settlement
from groupqueue.database import query_timeouts
from groupqueue.outbox import sql as statements
from groupqueue.outbox.backlog import get_backlog
from groupqueue.outbox.inbox import queries as inbox_queries
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.row_inspector import OutboxUnavailable, list_rows
from groupqueue.testing import run_until_empty
from groupqueue.transport.connections import get_transport
from groupqueue.worker.execution import database_connections
from support.proxy import Proxy
from support.servers import wait_until
from tests.outbox.inbox_helpers import (
    database,  # noqa: F401 - a fixture
    declare,
    effects,
    prune,
)
from tests.outbox.lease_helpers import claim, work
from tests.outbox.row_helpers import payloads, unsent, worker
from tests.outbox.silent_connections import (
    in_thread,
    proxy,  # noqa: F401 - a fixture
    select_value,
)
from tests.worker.databases import SERVERS

pytestmark = pytest.mark.usefixtures("configure", "database", "django_db_setup")
on_servers = pytest.mark.parametrize("database", SERVERS, indirect=True)
on_postgresql = pytest.mark.parametrize("database", SERVERS[:1], indirect=True)

SHOW_LOCK_TIMEOUT = {
    "postgresql": "SHOW lock_timeout",
    "mysql": "SELECT @@innodb_lock_wait_timeout",
}
NO_RESPONSE = "did not respond"
SHOW_IDLE_TIMEOUT = "SHOW idle_in_transaction_session_timeout"


@contextlib.contextmanager
def short_timeout() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(query_timeouts, "TIMEOUT_SECONDS", 0.1)
        patch.setattr(query_timeouts, "TICK_SECONDS", 0.02)
        yield


@contextlib.contextmanager
def silence(proxy: Proxy) -> Iterator[None]:
    """Hold back the replies on all connections, including new ones."""
    proxy.block("replies")
    try:
        with short_timeout(), pytest.MonkeyPatch.context() as patch:
            patch.setattr(query_timeouts, "CANCEL_TIMEOUT_SECONDS", 0.01)
            yield
    finally:
        proxy.heal()


@pytest.mark.long
@on_servers
@pytest.mark.failure_mode(row=42)
def test_relay_reports_silent_connection_and_recovers(
    proxy: Proxy, caplog: pytest.LogCaptureFixture
) -> None:
    with unsent():
        publish("t", 1, group="group")
    table = worker()
    with silence(proxy):
        assert table.poll() == 0
        assert NO_RESPONSE in caplog.text
        assert table.poll() == 0  # Connecting times out too.

    assert (table.poll(), payloads()) == (1, [1])


@on_servers
def test_commit_returns_if_connection_goes_silent_before_sending(proxy: Proxy) -> None:
    with contextlib.ExitStack() as stack, transaction.atomic():
        transaction.on_commit(lambda: stack.enter_context(silence(proxy)))
        publish("t", 1, group="group")

    assert (payloads(), worker().poll(), payloads()) == ([], 1, [1])


@pytest.mark.long
@on_servers
def test_other_queries_time_out(proxy: Proxy) -> None:
    def publish_two() -> None:
        with transaction.atomic(), silence(proxy):
            publish_many(Outgoing("t", number, group="group") for number in range(2))

    connection.ensure_connection()
    with silence(proxy):
        assert NO_RESPONSE in get_backlog("default").trouble
    connection.ensure_connection()
    with silence(proxy), pytest.raises(OutboxUnavailable, match=NO_RESPONSE):
        list_rows("default")
    connection.ensure_connection()
    with silence(proxy), pytest.raises(OperationalError, match=NO_RESPONSE):
        prune()
    connection.close()
    with pytest.raises(OperationalError, match=NO_RESPONSE):
        publish_two()


@pytest.mark.long
@on_servers
@pytest.mark.parametrize("query", ["read", "write"])
@pytest.mark.extended
def test_silent_inbox_query_is_a_transient_error(proxy: Proxy, query: str) -> None:
    declare(lambda: stack.enter_context(silence(proxy)))
    publish("add", 1, group="group")
    local = claim()
    with contextlib.ExitStack() as stack:
        if query == "read":
            stack.enter_context(silence(proxy))
        assert work(local) == "retry"

    assert local.owned.settlement.note == "outage"


@on_servers
def test_health_check_before_a_handler_times_out(proxy: Proxy) -> None:
    connection.settings_dict["CONN_MAX_AGE"] = None
    connection.ensure_connection()
    database_connections.clean_connections()
    with silence(proxy):
        connection.close_if_health_check_failed()

    assert connection.connection is None


@on_postgresql
def test_health_check_of_a_pooled_connection_times_out(proxy: Proxy) -> None:
    if connection.Database.__name__ == "psycopg2":
        pytest.skip("Pools require psycopg 3")
    connection.settings_dict["OPTIONS"]["pool"] = {"min_size": 1}
    connection.settings_dict["CONN_HEALTH_CHECKS"] = True
    try:
        select_value("SELECT 1")
        connection.close()
        with ThreadPoolExecutor(1) as pool:
            with silence(proxy):
                result = pool.submit(in_thread, lambda: connection.ensure_connection())  # noqa: PLW0108
                wait_until(
                    lambda: connection.pool.get_stats().get("connections_num") > 1,
                    "a new connection",
                )
            result.result()
    finally:
        connection.close_pool()


@on_servers
def test_queries_of_the_project_have_no_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    connection.close()
    select_value("SELECT 1")  # Reconnect with a timeout.
    assert getattr(connection.connection, "_read_timeout", None) is None
    sleep = {"postgresql": "SELECT pg_sleep(1)", "mysql": "SELECT SLEEP(1)"}[connection.vendor]

    @handler("sleep", once=True)
    def run(delivery: Delivery) -> None:
        with short_timeout():
            with query_timeouts.query_timeout(connection):
                pass
            with connection.cursor() as cursor:
                cursor.execute(sleep)

    publish("sleep", None, group="group")

    assert run_until_empty().processed == 1


@pytest.mark.parametrize("database", SERVERS[1:2], indirect=True)
def test_third_party_pool_gets_no_read_timeout_but_connecting_is_limited(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = type(connections["default"])
    connect, pooled_params = backend.get_new_connection, []

    def get_new_connection(self: Any, params: dict[str, Any]) -> Any:
        pooled_params.append(params)  # Like django-db-connection-pool, keep the first parameters.
        return connect(self, pooled_params[0])

    monkeypatch.setattr(backend, "get_new_connection", get_new_connection)

    assert in_thread(lambda: select_value("SELECT 1")) == 1
    assert "read_timeout" not in pooled_params[0]
    with silence(proxy), pytest.raises(OperationalError, match=NO_RESPONSE):
        in_thread(lambda: select_value("SELECT 1"))


@on_postgresql
def test_overdue_query_stops_waiting_for_a_lock_on_the_server() -> None:
    def count_rows() -> None:
        connection.ensure_connection()
        with short_timeout(), pytest.MonkeyPatch.context() as patch:
            patch.setattr(query_timeouts, "CANCEL_TIMEOUT_SECONDS", 60)
            assert NO_RESPONSE in get_backlog("default").trouble

    with transaction.atomic():
        statements.execute("default", f"LOCK {OutgoingMessage._meta.db_table}", [])
        in_thread(count_rows)

        waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"
        wait_until(lambda: select_value(waiting) == 0, "the query to be cancelled")


# The locks of a dead host -------------------------------------------------------------------


@on_postgresql
@pytest.mark.parametrize("batch", [1, 2])
@pytest.mark.failure_mode(row=41)
def test_postgresql_ends_the_transaction_of_a_dead_host(
    monkeypatch: pytest.MonkeyPatch, batch: int
) -> None:
    record = inbox_queries.record

    def record_and_vanish(*arguments: Any) -> None:
        record(*arguments)
        wait_until(lambda: select.select([connection.connection], [], [], 0)[0], "the disconnect")

    declare(batch=batch)
    for number in range(batch):
        publish("add", number, group="group")
    dead = claim(batch)
    dead.source.visibility_seconds = 0.1
    with monkeypatch.context() as patch:
        patch.setattr("groupqueue.worker.execution.inbox.MIN_IDLE_SECONDS", 0)
        patch.setattr(inbox_queries, "record", record_and_vanish)
        assert work(dead) == "retry"
    get_queue().release("group")

    assert dead.owned.settlement.note == "outage"
    assert run_until_empty(advance_parked=True).processed == batch
    assert effects() == list(range(batch))


@on_postgresql
@pytest.mark.parametrize(("setting", "expected"), [("0", "1h"), ("2h", "1h"), ("9min", "9min")])
def test_idle_timeout_starts_at_the_inbox_write_and_keeps_a_stricter_setting(
    setting: str, expected: str
) -> None:
    seen = []
    declare(lambda: seen.append(select_value(SHOW_IDLE_TIMEOUT)))
    publish("add", 1, group="group")
    statements.execute("default", f"SET idle_in_transaction_session_timeout = '{setting}'", [])

    with transaction.atomic():  # As in a middleware.
        run_until_empty()  # Its leases last an hour.
        seen.append(select_value(SHOW_IDLE_TIMEOUT))

    assert [*seen, select_value(SHOW_IDLE_TIMEOUT)] == [setting, expected, setting]


@on_servers
@pytest.mark.parametrize("commits", [False, True])
def test_redelivery_is_snoozed_while_an_earlier_transaction_is_open(
    caplog: pytest.LogCaptureFixture, *, commits: bool
) -> None:
    def run_others() -> tuple[int, list[str]]:
        before = select_value(SHOW_LOCK_TIMEOUT[connection.vendor])
        ran = run_until_empty()
        assert select_value(SHOW_LOCK_TIMEOUT[connection.vendor]) == before
        return ran.processed, [failure.outcome for failure in ran.failures]

    declare()
    publish("add", 1, group="group")
    dead = claim()
    publish("add", 2, group="other")
    with transaction.atomic():
        statements.execute("default", "INSERT INTO notes VALUES (1)", [])
        inbox_queries.record("default", dead.prepare(dead.owned).deliveries, {})
        get_transport().fetch("worker", [Settlement.crash(dead.lease, 0, "")], 0, visibility=1)
        assert in_thread(run_others) == (1, ["release"])
        transaction.set_rollback(not commits)
    run_until_empty(advance_parked=True)

    assert "'group' is waiting for an earlier delivery's transaction" in caplog.text
    assert effects() == [1, 2]
