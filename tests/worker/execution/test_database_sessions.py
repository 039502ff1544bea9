"""Tests for recording database sessions, and for ending their statements."""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import socket
import threading
import weakref
from collections.abc import Iterator
from typing import Any

import pytest
from django.db import Error, connections
from django.db.utils import load_backend

from groupqueue.worker.execution import database_connections, database_sessions, session_termination
from groupqueue.worker.execution.database_sessions import (
    RECORD_BYTES,
    Identity,
    SessionRecorder,
    read_sessions,
)
from groupqueue.worker.execution.session_termination import SessionTerminator
from groupqueue.worker.scoreboard import Scoreboard
from support.servers import free_port, wait_until
from tests.worker.databases import PGBOUNCER, SERVERS
from tests.worker.harness import WorkerHarness
from tests.worker.lifecycle.scenario import GRACE_SECONDS, TIMEOUT_SECONDS, Scenario

pytestmark = pytest.mark.usefixtures("django_db_setup")
on_servers = pytest.mark.parametrize("project", SERVERS, indirect=True)
on_postgresql = pytest.mark.parametrize("project", SERVERS[:1], indirect=True)

ALIAS = "sessions"
UPDATE = "UPDATE notes SET n = 2"
COUNT_BLOCKED = {
    "postgresql": "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'",
    "mysql": "SELECT count(*) FROM information_schema.processlist WHERE info LIKE 'UPDATE %'",
}


class Project:
    """A database with one row, and the scoreboard of a worker process that uses it."""

    def __init__(self, settings: dict[str, Any], stack: contextlib.ExitStack) -> None:
        self.settings = connections.configure_settings({"default": settings})["default"]
        self.scoreboard = stack.enter_context(contextlib.closing(Scoreboard()))
        self.recorder = SessionRecorder(*self.scoreboard.sessions)
        self._stack = stack
        self._observer = self.connect(is_recorded=False)
        self._observer.cursor().execute("INSERT INTO notes VALUES (1)")

    def connect(self, *, is_recorded: bool = True, **settings: Any) -> Any:
        backend = load_backend(self.settings["ENGINE"])
        connection = backend.DatabaseWrapper(self.settings | settings, ALIAS)
        connection.inc_thread_sharing()
        if "pool" in connection.settings_dict["OPTIONS"]:
            self._stack.callback(connection.close_pool)
        self._stack.callback(connection.close)
        connection.connect()
        if is_recorded:
            database_connections._install_wrappers(self.recorder, connection)
        return connection

    def count_blocked(self) -> int:
        with self._observer.cursor() as cursor:
            cursor.execute(COUNT_BLOCKED[self._observer.vendor])
            return int(cursor.fetchone()[0])

    @contextlib.contextmanager
    def block(self, *blocked: Any) -> Iterator[list[Any]]:
        """Make connections wait for a lock. Return those whose statement then succeeds."""
        succeeded = []

        def update(connection: Any) -> None:
            with contextlib.suppress(Error):
                connection.cursor().execute(UPDATE)
                succeeded.append(connection)

        holder = self.connect(is_recorded=False, AUTOCOMMIT=False)
        holder.cursor().execute(UPDATE)
        threads = [threading.Thread(target=update, args=[connection]) for connection in blocked]
        for thread in threads:
            thread.start()
        try:
            wait_until(lambda: self.count_blocked() == len(blocked), "blocked statements")
            yield succeeded
        finally:
            holder.rollback()
            for thread in threads:
                thread.join()

    def end_sessions(self) -> None:
        SessionTerminator(self.scoreboard, "worker-1").wait()


@pytest.fixture
def project(
    request: pytest.FixtureRequest, django_db_blocker: Any, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Project]:
    monkeypatch.setattr(session_termination, "TIMEOUT_SECONDS", 60)
    with django_db_blocker.unblock(), contextlib.ExitStack() as stack:
        database = request.param()
        stack.callback(database.drop)
        project = Project(database.settings(), stack)
        connections.settings[ALIAS] = project.settings
        stack.callback(connections.settings.pop, ALIAS)
        yield project


@pytest.mark.parametrize("project", [*SERVERS, PGBOUNCER], indirect=True)
def test_statements_of_the_process_end_and_others_continue(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    options = project.settings["OPTIONS"]
    own = [project.connect(CONN_MAX_AGE=age) for age in (0, 0, None)]
    own.append(project.connect(AUTOCOMMIT=False))
    web = project.connect(is_recorded=False)
    if web.vendor == "postgresql" and hasattr(web.Database, "capabilities"):
        own.append(project.connect(OPTIONS=options | {"pool": {"min_size": 1}}))

    with project.block(web, *own) as succeeded:
        project.end_sessions()
        assert project.count_blocked() == 1

    assert succeeded == [web]
    assert "Could not confirm" not in caplog.text
    is_behind_proxy = not options
    assert {project.recorder.add_comment in c.execute_wrappers for c in own} == {is_behind_proxy}


@pytest.mark.long
@pytest.mark.parametrize("project", [SERVERS[0], SERVERS[-1], PGBOUNCER], indirect=True)
def test_interrupted_statement_ends_before_its_group_continues(
    project: Project, harness: WorkerHarness
) -> None:
    scenario = Scenario(harness)
    harness.config.apps.append("tests.worker.bystanders")
    harness.config.databases["default"] = project.settings
    count = COUNT_BLOCKED[project.connect(is_recorded=False).vendor]
    worker = scenario.start_worker("--shutdown-timeout", 0.01)

    with project.block():
        for cause in ("timeout", "crash", "shutdown"):
            harness.publish("update", cause, update=UPDATE, count=count)
            [started] = harness.wait_for_started(group=cause)
            wait_until(project.count_blocked, "the handler's statement")
            if cause == "timeout":
                scenario.advance(cause, TIMEOUT_SECONDS + GRACE_SECONDS, wait=False)
            elif cause == "crash":
                os.kill(started.pid, signal.SIGKILL)
            else:
                scenario.start_worker()
                harness.wait_for_processes(4)
                worker.signal()

            [ended] = harness.wait_for_ended(group=cause)
            assert ended.blocked == 0, cause

    assert "Could not confirm" not in worker.stop().log


@on_servers
def test_session_that_reuses_the_id_is_left_alone(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask_server = database_sessions._ask_server

    def on_another_server(*arguments: Any) -> Identity:
        identity = ask_server(*arguments)
        assert identity
        return Identity(identity.id, identity.low - 600, identity.high - 600)

    monkeypatch.setattr(database_sessions, "_ask_server", on_another_server)
    web = project.connect(CONN_MAX_AGE=None)

    with project.block(web) as succeeded:
        project.end_sessions()

    assert succeeded == [web]


@on_postgresql
def test_statement_ends_if_sessions_start_in_another_role(project: Project) -> None:
    project.settings["OPTIONS"]["options"] += " -c role=pg_write_all_data"

    with project.block(project.connect()) as succeeded:
        project.end_sessions()

    assert not succeeded


@on_postgresql
def test_sessions_behind_pgpool_are_left_alone(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(session_termination, "_DETECT_PGPOOL", "SHOW server_version")
    reused = project.connect()

    with project.block(reused) as succeeded:
        project.end_sessions()

    assert succeeded == [reused]
    assert "Pgpool-II" in caplog.text


@on_servers
def test_only_the_first_connection_costs_a_query(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    project.connect()
    monkeypatch.delattr(database_sessions, "_ask_server")

    project.connect()

    assert len({session.identity for session in read_sessions(*project.scoreboard.sessions)}) == 2


@on_servers
def test_comment_is_used_if_the_server_cannot_identify_the_session(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = dict.fromkeys(database_sessions._IDENTIFY, "SELECT missing")
    monkeypatch.setattr(database_sessions, "_IDENTIFY", broken)

    with project.block(project.connect(AUTOCOMMIT=False)) as succeeded:
        project.end_sessions()

    assert not succeeded


@on_postgresql
def test_comment_is_used_if_the_scoreboard_is_full(project: Project) -> None:
    memory, offsets = project.scoreboard.sessions
    project.recorder = SessionRecorder(memory, offsets[:RECORD_BYTES])

    with project.block(project.connect(), project.connect()) as succeeded:
        project.end_sessions()

    assert not succeeded


@on_postgresql
def test_forked_child_leaves_the_records_alone(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = project.connect(is_recorded=False)
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: 1)
        assert not project.recorder.record(connection, is_new=True)

    assert not read_sessions(*project.scoreboard.sessions)


@on_postgresql
def test_record_of_a_deleted_connection_is_reused(project: Project) -> None:
    references: list[weakref.ref[Any]] = []

    def is_collected() -> bool:
        gc.collect()
        return references[-1]() is None

    for _ in range(2):
        connection = project.connect(is_recorded=False).copy()
        references.append(weakref.ref(connection))
        connection.connect()
        project.recorder.record(connection, is_new=True)
        connection.close()
        del connection
        wait_until(is_collected, "the query timeout's thread to drop the connection")

    assert len(read_sessions(*project.scoreboard.sessions)) == 1


@on_postgresql
@pytest.mark.parametrize("is_listening", [True, False], ids=["silent", "refusing"])
def test_unconfirmed_end_is_logged_once(
    project: Project,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    *,
    is_listening: bool,
) -> None:
    monkeypatch.setattr(session_termination, "TIMEOUT_SECONDS", 0.1)
    connection = project.connect(is_recorded=False)
    with socket.socket() as server:
        server.bind(("127.0.0.1", free_port()))
        if is_listening:
            server.listen()
        connection.settings_dict |= {"HOST": "127.0.0.1", "PORT": server.getsockname()[1]}
        project.recorder.record(connection, is_new=True)

        terminator = SessionTerminator(project.scoreboard, "worker-1")
        terminator.wait()
        terminator.wait()

    [record] = [vars(record) for record in caplog.records]
    assert (record["action"], record["database"]) == ("statements_not_ended", ALIAS)


@on_postgresql
def test_composed_statement_gets_the_comment(project: Project) -> None:
    connection = project.connect()
    sql = pytest.importorskip(f"{connection.Database.__name__}.sql")
    with connection.execute_wrapper(project.recorder.add_comment), connection.cursor() as cursor:
        cursor.execute(sql.SQL("SELECT current_query(), {}, %s").format(sql.Literal("a")), [1])
        query, *values = cursor.fetchone()

    assert "/* groupqueue " in query
    assert values == ["a", 1]


@pytest.mark.parametrize(
    "expected",
    [
        "INSERT@ INTO notes VALUES (%s)",
        "\n select@(1)",
        "SELECT /*+ NO_ICP(notes) */@ n FROM notes",
        "/*+ SeqScan(notes) */ SELECT@ n FROM notes",
        "@(SELECT 1) UNION (SELECT 2)",
        "@-- a comment\nSELECT 1",
    ],
)
def test_comment_follows_the_first_keyword_and_hints(expected: str) -> None:
    with contextlib.closing(Scoreboard()) as scoreboard:
        recorder = SessionRecorder(*scoreboard.sessions)

    def execute(sql: str, *_: object) -> str:
        return sql

    sql = recorder.add_comment(execute, expected.replace("@", ""), None, many=False, context={})

    assert sql == expected.replace("@", f" /* groupqueue {recorder._tag} */")
