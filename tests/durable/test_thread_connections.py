"""Tests that long-lived threads keep no pooled connection, and use none that has timed out."""

# ruff: noqa: F811 - the `sender` fixture is imported

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from django.db import connection, connections
from django.db.backends.signals import connection_created

from groupqueue import publish
from groupqueue.database.connection_reuse import REPORT_AFTER_CONNECTIONS, ReconnectDetector
from groupqueue.outbox import pending_rows, queries
from groupqueue.outbox.relay import Relay
from groupqueue.outbox.senders import background
from support.servers import wait_until
from tests.durable.conftest import ON_MYSQL, ON_POSTGRESQL, Configure, logged_actions, payloads
from tests.durable.manual_sender import (
    Sender,
    sender,  # noqa: F401 - a fixture
)
from tests.worker.databases import migrate_outbox


class Proxy:
    """A session as SQLAlchemy's pools return it."""

    def __init__(self, session: Any) -> None:
        vars(self)["_session"] = session

    def __getattr__(self, name: str) -> Any:
        return getattr(self._session, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._session, name, value)


class CountsConnections:
    """Like django-prometheus."""

    def get_new_connection(self: Any, conn_params: Any) -> Any:
        return super().get_new_connection(conn_params)


class ObservesClosing:
    """Like django-tenants."""

    def close(self: Any) -> None:
        super().close()


class PoolsProxies:
    def get_new_connection(self: Any, conn_params: Any) -> Any:
        return Proxy(super().get_new_connection(conn_params))


class PoolsSessions(CountsConnections):
    def _close(self: Any) -> None:
        super()._close()


@contextlib.contextmanager
def backend(mixin: type) -> Iterator[None]:
    """Give this thread's default connection a third-party backend."""
    original = connections["default"]
    wrapper_class = type("DatabaseWrapper", (mixin, type(original)), {})
    connections["default"] = wrapper_class(original.settings_dict.copy())
    try:
        yield
    finally:
        connection.close()
        connections["default"] = original


@pytest.fixture
def quiet(request: Any, sender: Sender, configure: Configure) -> Iterator[None]:
    """Add a second outbox, in the database "quiet"."""
    created = request.node.callspec.params["database"]()
    settings = connections.configure_settings({"default": created.settings()})
    connections.settings["quiet"] = settings["default"]
    migrate_outbox("quiet")
    configure(BACKGROUND_SEND=True, OUTBOX=["default", "quiet"])
    yield
    sender.stop()
    connections["quiet"].close()
    del connections["quiet"], connections.settings["quiet"]
    created.drop()


def get_session_id(using: str) -> int:
    with connections[using].cursor() as cursor:
        cursor.execute("SELECT CONNECTION_ID()")
        return int(cursor.fetchone()[0])


def is_connected(session_id: int) -> bool:
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1 FROM information_schema.processlist WHERE id = %s", [session_id])
        return cursor.fetchone() is not None


def time_out(session_id: int) -> None:
    """End a MySQL session if it still exists, as `wait_timeout` would."""
    if is_connected(session_id):
        with connection.cursor() as cursor, contextlib.suppress(connection.Database.Error):
            cursor.cursor.execute(f"KILL {session_id}")
    wait_until(lambda: not is_connected(session_id), "the session to end")


@ON_POSTGRESQL
@pytest.mark.parametrize("mixin", [CountsConnections, ObservesClosing, PoolsProxies, PoolsSessions])
def test_only_a_pooling_backend_sends_inline(sender: Sender, mixin: type):
    with backend(mixin), sender.stuck():
        publish("t", 0, group="group")
        is_inline = payloads() == [0]

    assert is_inline == (mixin in (PoolsProxies, PoolsSessions))
    assert payloads() == [0]


@ON_POSTGRESQL
@pytest.mark.parametrize("max_age", [0, 600])
@pytest.mark.parametrize("mixin", [CountsConnections, PoolsProxies, PoolsSessions])
def test_relay_returns_a_pooled_connection_after_each_poll(mixin: type, max_age: int):
    with backend(mixin):
        connection.settings_dict["CONN_MAX_AGE"] = max_age
        Relay("leader")._poll(leader_only=True)

        assert (connection.connection is None) == (mixin is not CountsConnections)


@ON_POSTGRESQL
@pytest.mark.parametrize("mixin", [CountsConnections, PoolsProxies])
def test_worker_does_not_advise_keeping_pooled_connections(mixin: type):
    reports = []
    detector = ReconnectDetector(lambda alias, _fix: reports.append(alias))
    with backend(mixin):
        connection.ensure_connection()
        for _ in range(REPORT_AFTER_CONNECTIONS):
            detector._on_created(connections["default"])

    assert reports == (["default"] if mixin is CountsConnections else [])


@ON_POSTGRESQL
@pytest.mark.usefixtures("quiet")
def test_thread_keeps_no_connection_that_other_code_has_opened(monkeypatch: Any):
    sessions = {}
    list_groups = pending_rows.list_groups

    def query_both(*arguments: Any, **options: Any) -> Any:
        for using in ("default", "quiet"):
            queries.read_database_name(using)
            sessions[using] = connections[using].connection
        return list_groups(*arguments, **options)

    monkeypatch.setattr(pending_rows, "list_groups", query_both)
    monkeypatch.setattr(background, "MAX_IDLE_SECONDS", 3600)
    publish("t", 0, group="group")
    background.flush()

    assert sessions["quiet"].closed
    assert not sessions["default"].closed


@ON_MYSQL
@pytest.mark.usefixtures("quiet")
@pytest.mark.parametrize("is_frozen", [False, True], ids=["other outbox busy", "process frozen"])
def test_quiet_outbox_gets_a_new_connection(
    sender: Sender, monkeypatch: Any, caplog: Any, *, is_frozen: bool
):
    clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=time.sleep)
    monkeypatch.setattr(background, "time", clock)
    session_ids: dict[str, list[int]] = {"default": [], "quiet": []}

    def note_session(connection: Any, **_: object) -> None:
        if threading.current_thread().name == background.THREAD_NAME:
            session_ids[connection.alias].append(get_session_id(connection.alias))

    def send(payload: int, using: str) -> None:
        publish("t", payload, group=using, using=using)
        wait_until(lambda: not sender.submissions, "the thread to send")

    connection_created.connect(note_session)
    try:
        send(0, "quiet")
        for seconds in range(5, 30, 5):
            clock.monotonic = lambda now=seconds: now
            if not is_frozen:
                send(seconds, "default")
        time_out(session_ids["quiet"][0])
        send(1, "quiet")
    finally:
        connection_created.disconnect(note_session)
    sender.stop()

    assert payloads("quiet") == [0, 1]
    assert logged_actions(caplog) == []
    assert len(session_ids["quiet"]) == 2
    assert len(session_ids["default"]) == (0 if is_frozen else 1)


@ON_POSTGRESQL
def test_busy_connection_is_replaced_when_it_is_old(monkeypatch: Any):
    sessions = []
    list_groups = pending_rows.list_groups

    def note_session(*arguments: Any, **options: Any) -> Any:
        result = list_groups(*arguments, **options)
        sessions.append(connection.connection)
        return result

    monkeypatch.setattr(pending_rows, "list_groups", note_session)
    monkeypatch.setattr(background, "MAX_IDLE_SECONDS", 3600)
    monkeypatch.setattr(background, "MAX_CONNECTION_AGE_SECONDS", 0)
    publish("t", 0, group="group")
    background.flush()

    assert sessions[0].closed


@ON_MYSQL
@pytest.mark.usefixtures("quiet")
@pytest.mark.parametrize("is_leader", [True, False])
def test_relay_tests_a_persistent_connection_that_was_idle(
    configure: Configure, caplog: Any, *, is_leader: bool
):
    configure(OUTBOX=["default", "quiet"], RELAY_INTERVAL=5 if is_leader else 1)
    connections["quiet"].close()
    connections["quiet"].settings_dict["CONN_MAX_AGE"] = None
    worker, other = Relay("worker"), Relay("other")
    if not is_leader:
        other._poll(leader_only=True)
    session_id = get_session_id("quiet")
    worker._poll(leader_only=True)
    time_out(session_id)
    for table in other._tables.values():
        table.resign()

    worker._poll(leader_only=True)

    assert "relay_failed" not in logged_actions(caplog)
    assert all(table.is_leader for table in worker._tables.values())
