"""Tests for database servers that have low limits or grant few privileges."""

from __future__ import annotations

import importlib

from django.db import connection, transaction

from groupqueue import Outgoing, publish, publish_many
from tests.durable.conftest import ON_MYSQL, ON_POSTGRESQL, count_rows, payloads, relay
from tests.durable.sql_helpers import FUNCTION, run


@ON_POSTGRESQL
def test_role_without_plpgsql_can_migrate_and_publish() -> None:
    migration = importlib.import_module("groupqueue.outbox.migrations.0006_listing_function")
    [(schema,)] = run("SELECT current_schema()")
    run(f"DROP FUNCTION {FUNCTION}")
    with transaction.atomic():
        run("REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC")
        run(f"CREATE ROLE {schema}")
        run(f"GRANT ALL ON SCHEMA {schema} TO {schema}")
        run(f"SET LOCAL ROLE {schema}")

        with connection.schema_editor() as editor:
            migration.create(None, editor)

        assert run(f"SELECT to_regproc('{FUNCTION}')") == [(None,)]
        transaction.set_rollback(True)
    publish("t", 0, group="group")
    assert payloads() == [0]


@ON_MYSQL
def test_many_large_messages_fit_in_small_packets() -> None:
    [(previous,)] = run("SELECT @@GLOBAL.max_allowed_packet")
    run(f"SET GLOBAL max_allowed_packet = {1024 * 1024}")
    connection.close()  # The limit applies to new sessions.
    try:
        publish_many(Outgoing("t", "'" * 30_000, group="group") for _ in range(100))
        relay()
    finally:
        connection.close()
        run(f"SET GLOBAL max_allowed_packet = {previous}")

    assert count_rows() == (0, 100)
