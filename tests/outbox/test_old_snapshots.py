"""Tests for finding what keeps a database from removing dead rows."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from django.db import connection, connections, transaction

from groupqueue.management.subcommands import doctor
from groupqueue.outbox import old_snapshots
from groupqueue.outbox.old_snapshots import find_old_snapshot
from support import databases
from support.servers import free_port, guardian, wait_until
from tests.management.conftest import run_cli
from tests.outbox.inbox_helpers import database  # noqa: F401 - a fixture
from tests.worker.databases import SERVERS, SQLite, as_default

pytestmark = pytest.mark.slow

LIMIT = 20
HOLD_SNAPSHOT = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 'secret'"


@pytest.fixture(scope="module")
def server() -> Iterator[databases.PostgreSQL]:
    """A private server, since any session of a shared one could hold a snapshot."""
    if not databases.find_program("initdb"):
        pytest.skip("PostgreSQL is not installed")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        Path(directory).chmod(0o711)
        options = ["-cfsync=off", "-cmax_prepared_transactions=1", "-cautovacuum=off"]
        server = databases.PostgreSQL(Path(directory) / "primary", *options)
        with connect(server) as admin:
            admin.execute("CREATE ROLE site LOGIN")
        yield server
        server.kill()


@pytest.fixture
def admin(
    server: Any, django_db_setup: None, django_db_blocker: Any, monkeypatch: pytest.MonkeyPatch
) -> Iterator[psycopg.Connection[Any]]:
    """Connect Django as a user without privileges, and return a superuser's connection."""
    settings = server.settings() | {"USER": "site"}
    monkeypatch.setattr(old_snapshots, "MAX_AGE_TRANSACTIONS", LIMIT)
    with monkeypatch.context() as patch, django_db_blocker.unblock(), connect(server) as admin:
        patch.setattr(server, "settings", lambda: settings)
        with as_default(server):
            patch.undo()
            wait_until(lambda: not find_old_snapshot("default"), "earlier sessions to end")
            yield admin


def connect(server: databases.PostgreSQL, **options: Any) -> psycopg.Connection[Any]:
    params = {"host": "127.0.0.1", "port": server.settings()["PORT"], "user": databases.USER}
    return psycopg.connect(**params | {"dbname": databases.USER} | options, autocommit=True)


def pass_transactions(admin: psycopg.Connection[Any]) -> None:
    for _ in range(LIMIT + 1):
        admin.execute("SELECT txid_current()")


def test_transaction_of_the_same_role_is_found_by_its_time(
    server: Any, admin: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect(server, user="site") as report:
        report.execute(HOLD_SNAPSHOT)
        assert find_old_snapshot("default") == ""

        monkeypatch.setattr(old_snapshots, "MAX_AGE_SECONDS", 0)
        assert f"(pid {report.info.backend_pid})" in find_old_snapshot("default")


def test_backup_is_a_warning_only_with_much_traffic_or_after_hours(
    server: Any, admin: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def get_levels() -> list[str]:
        return [problem.level for problem in doctor._check_databases("default")]

    monkeypatch.setattr(doctor, "get_outbox_databases", lambda _: ["default"])
    monkeypatch.setattr(old_snapshots, "MAX_AGE_SECONDS", 0)
    with connect(server, user="site") as dump:
        dump.execute(HOLD_SNAPSHOT)  # As pg_dump does.
        assert get_levels() == ["notice"]
        with monkeypatch.context() as patch:
            patch.setattr(old_snapshots, "MAX_BACKUP_SECONDS", 0)
            assert get_levels() == ["warning"]
        pass_transactions(admin)
        assert get_levels() == ["warning"]
        dump.execute("COMMIT")
        assert get_levels() == []


@pytest.mark.parametrize(
    ("name", "sql", "is_found"),
    [
        ("postgres", HOLD_SNAPSHOT, True),
        ("postgres", "BEGIN; SELECT 1", False),
        ("template1", HOLD_SNAPSHOT, False),
        ("template1", "BEGIN; SELECT txid_current()", True),
    ],
)
def test_transaction_of_another_role_is_found_if_it_affects_this_database(
    server: Any, admin: Any, name: str, sql: str, *, is_found: bool
) -> None:
    with connect(server, dbname=name) as report, connect(server, user="site") as bystander:
        report.execute(sql)
        pass_transactions(admin)
        bystander.execute(HOLD_SNAPSHOT)

        text = find_old_snapshot("default")

        assert (f"(pid {report.info.backend_pid})" in text) if is_found else not text
        assert "secret" not in text


def test_prepared_transaction_is_found_despite_a_forbidden_view(admin: Any) -> None:
    admin.execute("BEGIN; PREPARE TRANSACTION 'two\nlines'")
    admin.execute("REVOKE SELECT ON pg_stat_activity FROM PUBLIC")
    try:
        pass_transactions(admin)
        with transaction.atomic():
            assert r'prepared transaction "two\nlines"' in find_old_snapshot("default")
    finally:
        admin.execute("GRANT SELECT ON pg_stat_activity TO PUBLIC")
        admin.execute("ROLLBACK PREPARED 'two\nlines'")


@pytest.mark.long
@pytest.mark.parametrize(("slot", "expected"), [("", "hot_standby_feedback"), ("copy", '"copy"')])
def test_standby_is_found(server: Any, admin: Any, slot: str, expected: str) -> None:
    data, port = server._data.with_name(f"standby{slot}"), free_port()
    data.parent.chmod(0o777)
    source = ["-h", "127.0.0.1", "-p", server.settings()["PORT"], "-U", databases.USER]
    options = ["-R", "-N", "-cfast", *(["-C", "-S", slot] if slot else [])]
    backup = databases.find_program("pg_basebackup")
    assert server._run(backup, "-D", data, *source, *options).wait() == 0
    options = ["-chot_standby_feedback=on", "-cwal_receiver_status_interval=1", *server._options]
    standby = server._run("postgres", "-D", data, "-h", "127.0.0.1", "-k", "", "-p", port, *options)
    guardian.watch(standby.pid)

    def is_up() -> bool:
        with contextlib.suppress(psycopg.OperationalError), connect(server, port=port):
            return True
        return False

    try:
        wait_until(is_up, "the standby")
        with connect(server, port=port) as report:
            report.execute(HOLD_SNAPSHOT)
            pass_transactions(admin)
            wait_until(lambda: expected in find_old_snapshot("default"), "the feedback")
    finally:
        standby.send_signal(signal.SIGINT)
        standby.wait()
        guardian.unwatch(standby.pid)
        inactive = (
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active"
        )
        wait_until(lambda: not slot or admin.execute(inactive).rowcount, "the slot to be free")


@pytest.mark.usefixtures("database", "django_db_setup")
@pytest.mark.parametrize("database", SERVERS[1:], indirect=True)
def test_innodb_transaction_is_found_if_the_user_may_see_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    name = connection.settings_dict["NAME"][-16:]
    with contextlib.closing(connections["default"].copy()) as report, report.cursor() as cursor:
        cursor.execute(f"CREATE USER {name}@'127.0.0.1'")
        cursor.execute(f"GRANT ALL ON {connection.settings_dict['NAME']}.* TO {name}@'127.0.0.1'")
        cursor.execute("START TRANSACTION WITH CONSISTENT SNAPSHOT")
        with connection.cursor() as own:
            own.execute("SET time_zone = '+13:00'")
        assert find_old_snapshot("default") == ""

        monkeypatch.setattr(old_snapshots, "MAX_AGE_SECONDS", -1)
        assert f"(connection {report.connection.thread_id()})" in find_old_snapshot("default")

        connection.close()
        connection.settings_dict["USER"] = name
        connection.ensure_connection()
        assert find_old_snapshot("default") == ""


@pytest.mark.usefixtures("database", "django_db_setup")
@pytest.mark.parametrize("database", [SQLite], indirect=True)
def test_sqlite_has_no_old_snapshots() -> None:
    assert find_old_snapshot("default") == ""


def test_module_does_not_need_the_outbox_app() -> None:
    subprocess.run([sys.executable, "-c", f"import {old_snapshots.__name__}"], check=True)


def test_doctor_reports_an_old_snapshot(
    server: Any, admin: psycopg.Connection[Any], configure: Any
) -> None:
    with connect(server) as dump:
        dump.execute(HOLD_SNAPSHOT)
        pass_transactions(admin)

        output = run_cli("doctor").stdout
        assert "warning: database 'default': an open transaction" in output
        assert "[old-snapshot]" in output
