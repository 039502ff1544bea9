"""Test the documented tenant middleware with django-tenants on PostgreSQL."""

from __future__ import annotations

import os
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from tests import settings as suite
from tests.worker.databases import PostgreSQL, _postgresql_url, requires_postgresql
from tests.worker.harness import REPOSITORY, Worker, WorkerHarness
from tests.worker.traces import wait_until

pytestmark = [requires_postgresql, pytest.mark.long]
PROJECT = "tests.worker.tenants"


@pytest.fixture
def database() -> Iterator[tuple[dict[str, Any], Any]]:
    """The settings of a database with its own public schema, and a connection to it."""
    import psycopg

    server, name = PostgreSQL(), f"tenants_{uuid.uuid4().hex}"
    server._connection.execute(f"CREATE DATABASE {name}")
    engine = "django_tenants.postgresql_backend"
    with psycopg.connect(_postgresql_url(), dbname=name, autocommit=True) as session:
        yield server.settings(ENGINE=engine, NAME=name, OPTIONS={}, CONN_MAX_AGE=None), session
    server._connection.execute(f"DROP DATABASE {name} WITH (FORCE)")
    server.drop()


def test_all_handler_types_write_to_schema_of_publishing_tenant(
    database, harness: WorkerHarness
) -> None:
    harness.config.databases["default"], session = database
    harness.publish("plain", "no header")
    harness.config.queues[harness.queue] = harness.config.queues[harness.queue] | {
        "MIDDLEWARE": [
            f"{PROJECT}.middleware.{name}" for name in ("TenantMiddleware", "BrokenSchedule")
        ],
        "OUTBOX": True,
        "MAX_ATTEMPTS": 1,
        "ON_EXHAUSTED": "dead_letter",
    }
    environment = harness.environment() | {"DJANGO_SETTINGS_MODULE": f"{PROJECT}.settings"}
    subprocess.run(
        [sys.executable, "-m", PROJECT], env=os.environ | environment, cwd=REPOSITORY, check=True
    )
    harness.publish("abatch", "no header")

    def notes(schema: str) -> Counter[str]:
        return Counter(text for (text,) in session.execute(f"SELECT text FROM {schema}.notes"))

    worker = Worker([harness.queue, "--concurrency", 4, "--batch", 10], environment)
    harness.workers.append(worker)
    wait_until(lambda: "tick" in notes("public"), "a periodic message")
    worker.wait_for_logged("no headers for this schedule")
    harness.wait_until_drained()

    kinds = ["plain", "batch", "abatch", "once", "aonce", "once child", "aonce child"]
    if hasattr(suite, "TASKS"):
        kinds += ["task", "atask"]
    for schema in "ab":
        assert notes(schema) == {f"{schema} {kind}": 4 for kind in kinds}
    assert set(notes("public")) == {"tick"}
    reasons = Counter(letter["reason"] for letter in harness.dead_letters())
    assert reasons == {"no_tenant": 2, "max_attempts": 2}
