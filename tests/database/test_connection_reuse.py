"""Tests for --conn-max-age and the warning about reconnecting for every message."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, connections

from groupqueue.database.connection_reuse import (
    REPORT_AFTER_CONNECTIONS,
    ReconnectDetector,
    set_conn_max_age,
)
from groupqueue.worker.execution.database_connections import clean_connections
from tests.worker.databases import Database, PostgreSQL, SQLite, as_default, requires_postgresql
from tests.worker.harness import WorkerHarness

MESSAGES = REPORT_AFTER_CONNECTIONS + 1


@pytest.fixture
def postgresql() -> Iterator[PostgreSQL]:
    database = PostgreSQL()
    yield database
    database.drop()


@pytest.mark.parametrize("value", ["-1", "nan", "forever"])
def test_invalid_conn_max_age_is_rejected(value: str) -> None:
    with pytest.raises(CommandError, match=f"--conn-max-age.*{value}"):
        call_command("run_group_workers", conn_max_age=value)


@pytest.mark.long
@requires_postgresql
@pytest.mark.parametrize(
    ("options", "suffix", "sessions", "warnings"),
    [
        (["--conn-max-age", 3600], ".async", 1, 0),
        ([], ".async", MESSAGES * 2, 1),
        pytest.param(["--processes", 2], "", MESSAGES * 2, 1, marks=pytest.mark.long),
        pytest.param(["--conn-max-age", 0], "", MESSAGES * 2, 0, marks=pytest.mark.long),
    ],
)
def test_worker_reuses_connections_if_conn_max_age_is_set_and_warns_otherwise(
    postgresql: PostgreSQL,
    harness: WorkerHarness,
    *,
    options: list[object],
    suffix: str,
    sessions: int,
    warnings: int,
) -> None:
    harness.config.databases["default"] = postgresql.settings()
    for number in range(MESSAGES * 2):
        harness.publish(f"database.identify{suffix}", f"group{number}")

    worker = harness.start_worker("--max-messages", MESSAGES * 2, *options)

    assert worker.wait() == 0
    assert len({trace.session for trace in harness.traces.all("ended")}) == sessions
    assert worker.log.count("--conn-max-age") == warnings


def test_conn_max_age_applies_to_open_connections_unless_they_are_pooled(
    tmp_path: Path, django_db_blocker, monkeypatch: pytest.MonkeyPatch
) -> None:
    for settings in connections.settings.values():
        monkeypatch.setitem(settings, "CONN_MAX_AGE", 0)
    with django_db_blocker.unblock(), as_default(SQLite(tmp_path)):
        connection.ensure_connection()
        set_conn_max_age(3600)
        clean_connections()
        assert connection.connection is not None

        connection.settings_dict.update(CONN_MAX_AGE=0, OPTIONS={"pool": True})
        set_conn_max_age(3600)
        assert connection.settings_dict["CONN_MAX_AGE"] == 0


def get_fixes(database: Database, role: str = "handler", **settings: Any) -> list[str]:
    """Simulate one query per message, and return the fixes that ReconnectDetector suggests."""
    fixes: list[str] = []
    detector = ReconnectDetector(lambda _, fix: fixes.append(fix))
    detector.start()

    def query() -> None:
        for _ in range(MESSAGES):
            with connection.cursor() as cursor:
                cursor.execute("SELECT 1")
            clean_connections()
        if close_pool := getattr(connection, "close_pool", None):
            close_pool()

    with as_default(database), ThreadPoolExecutor(1, f"groupqueue-{role}") as thread:
        connection.settings_dict.update(settings)
        thread.submit(query).result()
    return fixes


@requires_postgresql
def test_reconnect_warning_is_not_given_for_sqlite_pooled_connections_or_the_relay(
    postgresql: PostgreSQL, tmp_path: Path, django_db_blocker
) -> None:
    with django_db_blocker.unblock():
        [fix] = get_fixes(postgresql)
        assert "--conn-max-age" in fix
        [fix] = get_fixes(postgresql, AUTOCOMMIT=False, CONN_MAX_AGE=None)
        assert "commit()" in fix

        assert not get_fixes(postgresql, "relay")
        assert not get_fixes(postgresql, OPTIONS={"pool": {"min_size": 1}})
        assert not get_fixes(SQLite(tmp_path))
