"""Test handlers' writes after a database failover, and with AUTOCOMMIT = False."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from django.core.management import call_command
from django.db import OperationalError

from groupqueue.core.transient_errors import is_read_only
from tests import settings as suite
from tests.worker.databases import (
    Database,
    MariaDB,
    PostgreSQL,
    SQLite,
    as_default,
    on_mariadb,
    on_postgresql,
)
from tests.worker.harness import Stage

POSTGRESQL = pytest.param("postgresql", marks=[on_postgresql, pytest.mark.long])
POOL = pytest.param("pool", marks=[on_postgresql, pytest.mark.long])
MARIADB = pytest.param("mariadb", marks=[on_mariadb, pytest.mark.long])


@pytest.fixture
def database(kind: str, tmp_path, django_db_setup, django_db_blocker) -> Iterator[Database]:
    server = MariaDB if kind == "mariadb" else PostgreSQL
    database = SQLite(tmp_path) if kind == "sqlite" else server()
    with django_db_blocker.unblock(), as_default(database):
        call_command("migrate", "groupqueue_outbox", verbosity=0)
    yield database
    database.drop()


@pytest.fixture
def options(kind: str, database: Database, stage: Stage) -> dict[str, Any]:
    """Set the stage up, and return its database settings."""
    options = stage.plan.databases["default"] = database.settings(CONN_MAX_AGE=None)
    if kind == "pool":
        options["CONN_MAX_AGE"] = 0
        options["OPTIONS"]["pool"] = {"min_size": 2, "max_size": 2}
    stage.plan.apps += ["tests.worker.writers", "groupqueue.outbox"]
    stage.configure(ON_EXHAUSTED="dead_letter", BACKOFF=(0.001, 0.002))
    return options


@pytest.mark.parametrize("kind", [POSTGRESQL, POOL, MARIADB])
def test_one_retry_reaches_the_new_primary(database, options, stage: Stage) -> None:
    stage.configure(MAX_ATTEMPTS=2)
    cases = [("steps", step) for step in ("write", "wrapped", "caught", "driver")]
    cases += [("steps.async", "write"), ("steps.once", "write")]
    if hasattr(suite, "TASKS"):
        cases.append(("steps", "enqueue"))
    for topic, step in cases:
        stage.publish(topic.removesuffix(".once"), steps=["demote"])
        stage.publish(topic, steps=[step])

    stage.work()
    stage.wait_until_drained()

    assert stage.dead_letters() == []
    assert database.count_notes() == stage.snapshot().counters["retried"] == len(cases)


@pytest.mark.parametrize("kind", [POSTGRESQL])
def test_read_only_errors_do_not_use_up_attempts(database, options, stage: Stage) -> None:
    stage.publish("steps", steps=["demote", "wrapped"])

    stage.work()

    stage.wait_until(
        lambda now: now.counters.get("retried", 0) > 6 or stage.dead_letters(), "retries"
    )
    assert stage.dead_letters() == []


def test_only_the_read_only_options_of_mysql_count() -> None:
    assert is_read_only(OperationalError(1290, "running with the --super-read-only option"))
    assert not is_read_only(OperationalError(1290, "running with the --secure-file-priv option"))
    assert not is_read_only(KeyError(1792))


@pytest.mark.parametrize("kind", ["sqlite", POSTGRESQL, POOL, MARIADB])
def test_without_autocommit_only_uncommitted_work_fails(
    kind, database, options, stage: Stage
) -> None:
    options["AUTOCOMMIT"] = False
    stage.configure(MAX_ATTEMPTS=1)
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
    if kind != "mariadb":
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
            stage.publish(topic, steps=steps)
    stage.publish("steps.once", steps=["write"])

    worker = stage.work()
    stage.wait_until_drained()

    assert stage.dead_letters() == []
    assert len(stage.traces.all("ended")) == 6  # the messages that the handlers published
    assert "transaction open" not in worker.log
    if not isinstance(database, PostgreSQL):
        assert len(stage.traces.all("reconnected")) == 2  # after "close"

    for topic in topics:
        for steps in bad:
            stage.publish(topic, steps=steps)
            stage.publish(topic, steps=["commit"])
    stage.wait_until_drained()

    assert ["AUTOCOMMIT" in letter["error"] for letter in stage.dead_letters()] == [True] * 2 * len(
        bad
    )
    assert database.count_notes() == 3


@pytest.mark.parametrize("kind", ["sqlite", POSTGRESQL, MARIADB])
def test_without_autocommit_middleware_can_commit(kind, database, options, stage: Stage) -> None:
    options["AUTOCOMMIT"] = False
    stage.configure(MAX_ATTEMPTS=1)
    for topic in ("steps", "steps.async"):
        for after in ([], ["rollback"], ["INVALID", "commit"], ["commit"]):
            stage.publish(topic, steps=["write", "publish"], after=after)
        if kind == "postgresql":  # Rolling the RESET back would hide the table from the next one.
            stage.publish(topic, steps=["SET search_path = a", "commit"], after=["RESET ALL"])
            stage.publish(topic, steps=["read"])
    stage.plan.queues[stage.queue] = stage.plan.queues[stage.queue] | {
        "MIDDLEWARE": ["tests.worker.writers.middleware.StepsMiddleware"],
    }

    stage.work()
    stage.wait_until_drained()

    assert ["AUTOCOMMIT" in letter["error"] for letter in stage.dead_letters()] == [True] * 6
    assert database.count_notes() == len(stage.traces.all("ended")) == 2


@pytest.mark.parametrize("kind", ["sqlite"])
def test_middleware_cannot_commit_a_failed_attempt(database, options, stage: Stage) -> None:
    stage.publish("steps", steps=["write"])
    stage.plan.queues[stage.queue] = stage.plan.queues[stage.queue] | {
        "MIDDLEWARE": ["tests.worker.writers.middleware.AtomicMiddleware"],
    }

    stage.work()
    stage.wait_until_drained()

    assert (len(stage.dead_letters()), database.count_notes()) == (1, 0)
