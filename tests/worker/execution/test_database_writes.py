"""Tests for database writes in handlers after a failover and with AUTOCOMMIT = False."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from django.db import OperationalError

from groupqueue.core.database_errors import ErrorKind, classify
from groupqueue.core.identifiers import new_id
from groupqueue.outbox.models import DatabaseName
from tests import settings as suite
from tests.worker.databases import (
    Database,
    MariaDB,
    MySQL,
    PostgreSQL,
    SQLite,
    as_default,
    migrate_outbox,
    requires_mariadb,
    requires_mysql,
    requires_postgresql,
)
from tests.worker.harness import WorkerHarness

POSTGRESQL = pytest.param("postgresql", marks=[requires_postgresql, pytest.mark.long])
POOL = pytest.param("pool", marks=[requires_postgresql, pytest.mark.long])
MARIADB = pytest.param("mariadb", marks=[requires_mariadb, pytest.mark.long])
MYSQL = pytest.param("mysql", marks=[requires_mysql, pytest.mark.long])


@pytest.fixture
def database(kind: str, tmp_path, django_db_setup, django_db_blocker) -> Iterator[Database]:
    server = {"mariadb": MariaDB, "mysql": MySQL}.get(kind, PostgreSQL)
    database = SQLite(tmp_path) if kind == "sqlite" else server()
    with django_db_blocker.unblock(), as_default(database):
        migrate_outbox()
        # Otherwise the relay writes this row, and may notice a demotion before the handler does.
        DatabaseName.objects.create(pk=1, name=new_id())
    yield database
    database.drop()


@pytest.fixture
def options(kind: str, database: Database, harness: WorkerHarness) -> dict[str, Any]:
    """Configure the harness and return its database settings."""
    options = harness.config.databases["default"] = database.settings(CONN_MAX_AGE=None)
    if kind == "pool":
        options["CONN_MAX_AGE"] = 0
        options["OPTIONS"]["pool"] = {"min_size": 2, "max_size": 2}
    harness.config.apps += ["tests.worker.writers", "groupqueue.outbox"]
    harness.configure(ON_EXHAUSTED="dead_letter", BACKOFF=(0.001, 0.002))
    return options


@pytest.mark.parametrize("kind", [POSTGRESQL, POOL, MARIADB, MYSQL])
def test_first_retry_after_a_database_failover_uses_the_new_primary(
    database, options, harness: WorkerHarness
) -> None:
    harness.configure(MAX_ATTEMPTS=2)
    cases = [("steps", step) for step in ("write", "wrapped", "caught", "driver")]
    cases += [("steps.async", "write"), ("steps.once", "write")]
    if hasattr(suite, "TASKS"):
        cases.append(("steps", "enqueue"))
    for topic, step in cases:
        harness.publish(topic.removesuffix(".once"), steps=["demote"])
        harness.publish(topic, steps=[step])

    harness.start_worker()
    harness.wait_until_drained()

    assert harness.dead_letters() == []
    assert database.count_notes() == harness.snapshot().counters["retried"] == len(cases)


@pytest.mark.parametrize("kind", [POSTGRESQL])
def test_read_only_errors_do_not_use_up_attempts(database, options, harness: WorkerHarness) -> None:
    harness.publish("steps", steps=["demote", "wrapped"])

    harness.start_worker()

    harness.wait_until(
        lambda snapshot: snapshot.counters.get("retried", 0) > 6 or harness.dead_letters(),
        "retries",
    )
    assert harness.dead_letters() == []


def test_mysql_error_1290_is_a_read_only_error_only_if_its_message_says_so() -> None:
    assert classify(OperationalError(1290, "the --super-read-only option")) is ErrorKind.READ_ONLY
    assert not classify(OperationalError(1290, "running with the --secure-file-priv option"))
    assert not classify(KeyError(1792))


@pytest.mark.long
@pytest.mark.parametrize("kind", ["sqlite", POSTGRESQL, POOL, MARIADB, MYSQL])
def test_handler_fails_if_it_leaves_uncommitted_work_when_autocommit_is_off(
    kind, database, options, harness: WorkerHarness
) -> None:
    options["AUTOCOMMIT"] = False
    harness.configure(MAX_ATTEMPTS=1)
    good = [
        ["write", "commit", "read"],
        ["toggle"],
        ["read"],
        ["undone"],
        ["write", "rollback"],
        ["DELETE FROM notes WHERE n = 2"],
        ["publish", "commit", "read", "rollback"],
        ["publish", "commit", "close", "read"],
        ["BEGIN", "publish", "COMMIT"],
    ]
    if kind not in ("mariadb", "mysql"):
        good.append(["UPDATE notes SET n = n", "driver_commit", "read"])
    bad = [["write"], ["write", "undone"], ["write", "close", "read", "close", "read", "commit"]]
    if kind != "sqlite":
        good.append(["SELECT * FROM notes FOR UPDATE"])
        bad.append(["publish"])
    if isinstance(database, PostgreSQL):
        bad.append(["WITH added AS (INSERT INTO notes VALUES (1) RETURNING n) SELECT * FROM added"])
    topics = ("steps", "steps.async")
    for topic in topics:
        for steps in good:
            harness.publish(topic, steps=steps)
    harness.publish("steps.once", steps=["write"])

    worker = harness.start_worker()
    harness.wait_until_drained()

    assert harness.dead_letters() == []
    assert len(harness.traces.all("ended")) == 6  # the messages that the handlers published
    if not isinstance(database, PostgreSQL):
        assert len(harness.traces.all("reconnected")) == 2  # after "close"
    assert "transaction open" not in worker.stop().log

    harness.start_worker()
    for topic in topics:
        for steps in bad:
            harness.publish(topic, steps=steps)
            harness.publish(topic, steps=["commit"])
    harness.wait_until_drained()

    assert ["AUTOCOMMIT" in letter["error"] for letter in harness.dead_letters()] == [
        True
    ] * 2 * len(bad)
    assert database.count_notes() == 3


@pytest.mark.long
@pytest.mark.parametrize("kind", ["sqlite", POSTGRESQL, MARIADB, MYSQL])
def test_middleware_can_commit_when_autocommit_is_off(
    kind, database, options, harness: WorkerHarness
) -> None:
    options["AUTOCOMMIT"] = False
    harness.configure(MAX_ATTEMPTS=1)
    for topic in ("steps", "steps.async"):
        for after in ([], ["rollback"], ["INVALID", "commit"], ["commit"]):
            harness.publish(topic, steps=["write", "publish"], after=after)
        if kind == "postgresql":  # Rolling back RESET would hide the table from the next handler.
            harness.publish(topic, steps=["SET search_path = a", "commit"], after=["RESET ALL"])
            harness.publish(topic, steps=["read"])
    harness.config.queues[harness.queue] = harness.config.queues[harness.queue] | {
        "MIDDLEWARE": ["tests.worker.writers.middleware.StepsMiddleware"],
    }

    harness.start_worker()
    harness.wait_until_drained()

    assert ["AUTOCOMMIT" in letter["error"] for letter in harness.dead_letters()] == [True] * 6
    assert database.count_notes() == len(harness.traces.all("ended")) == 2


@pytest.mark.parametrize("kind", ["sqlite"])
def test_middleware_cannot_commit_a_failed_attempt(
    database, options, harness: WorkerHarness
) -> None:
    harness.publish("steps", steps=["write"])
    harness.config.queues[harness.queue] = harness.config.queues[harness.queue] | {
        "MIDDLEWARE": ["tests.worker.writers.middleware.AtomicMiddleware"],
    }

    harness.start_worker()
    harness.wait_until_drained()

    assert (len(harness.dead_letters()), database.count_notes()) == (1, 0)
