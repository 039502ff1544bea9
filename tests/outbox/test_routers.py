"""A router that keeps the outbox out of its database is named, instead of advising `migrate`."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import DatabaseError, connection, transaction

from groupqueue import checks, publish
from groupqueue.outbox.models import DatabaseName, OutgoingMessage
from groupqueue.outbox.relay import TableRelay
from groupqueue.outbox.routers import get_migration_advice


class Abstaining:
    def allow_migrate(self, *_: object, **_hints: object) -> None:
        return None


class Allowing:
    def allow_migrate(self, *_: object, **_hints: object) -> bool:
        return True


class Separating:
    def allow_migrate(self, db: str, app_label: str, **_hints: object) -> bool:
        return db == ("queue" if app_label == "groupqueue_outbox" else "default")


@pytest.fixture(autouse=True)
def _use_outbox(settings: Any) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"PRESET": "production"}}


def test_check_names_the_router_that_decides(settings: Any) -> None:
    settings.DATABASE_ROUTERS = [object(), Abstaining(), Separating(), Allowing()]
    [warning] = checks.check_outbox_databases()
    assert warning.id == "groupqueue.W020"
    assert f"{__name__}.Separating" in warning.msg
    assert all(name in warning.hint for name in ("allow_migrate", "OUTBOX", "DATABASE", "once"))
    assert "outbox.md#database-routers" in warning.hint

    settings.DATABASE_ROUTERS = [Allowing(), Separating()]
    assert checks.check_outbox_databases() == []


@pytest.mark.django_db
@pytest.mark.usefixtures("default_client")
def test_error_names_the_router(settings: Any) -> None:
    settings.DATABASE_ROUTERS = [Separating()]
    with connection.cursor() as cursor:
        cursor.execute(f"DROP TABLE {OutgoingMessage._meta.db_table}")

    with pytest.raises(DatabaseError, match="Separating") as caught, transaction.atomic():
        publish("t", 1, group="g")

    assert "Run `manage.py migrate`" not in str(caught.value)


@pytest.mark.django_db
@pytest.mark.usefixtures("default_client")
def test_relay_names_the_router(settings: Any, caplog: pytest.LogCaptureFixture) -> None:
    settings.DATABASE_ROUTERS = [Separating()]
    with connection.cursor() as cursor:
        for model in (DatabaseName, OutgoingMessage):
            cursor.execute(f"DROP TABLE {model._meta.db_table}")

    TableRelay("default", "default", "worker").poll()

    assert "Separating" in caplog.text


def test_advice_names_a_database_that_migrate_does_not_use_by_itself() -> None:
    assert "`manage.py migrate`" in get_migration_advice("default")
    assert "`manage.py migrate --database orders`" in get_migration_advice("orders")
