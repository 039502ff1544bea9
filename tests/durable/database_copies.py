"""Copy the database to another environment."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from django.apps import apps
from django.core.management.color import no_style
from django.db import connection

from tests.worker.databases import SQLite, as_default, migrate_outbox

MODELS = list(apps.get_app_config("groupqueue_outbox").get_models())


def dump() -> list[list[Any]]:
    return [list(model.objects.all()) for model in MODELS]


def load(tables: list[list[Any]]) -> None:
    for model, rows in zip(MODELS, tables, strict=True):
        model.objects.all().delete()
        model.objects.bulk_create(rows)
    with connection.cursor() as cursor:
        for statement in connection.ops.sequence_reset_sql(no_style(), MODELS):
            cursor.execute(statement)


@pytest.fixture
def copy_database(request: Any, tmp_path: Path) -> Iterator[Callable[[], None]]:
    """Return a function that copies the database to a new one, and switches to that."""
    server = getattr(request.node, "callspec", None) and request.node.callspec.params.get(
        "database"
    )
    (tmp_path / "copy").mkdir()
    created = server() if server else SQLite(tmp_path / "copy")
    switch = as_default(created)
    is_switched = []

    def copy() -> None:
        tables = dump()
        is_switched.append(switch.__enter__())
        migrate_outbox()
        load(tables)

    yield copy
    if is_switched:
        switch.__exit__(None, None, None)
    created.drop()
