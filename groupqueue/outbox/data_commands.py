"""Signal receivers that keep the tables usable with `manage.py flush` and `loaddata`."""

from __future__ import annotations

from typing import Any

from django.db import connections

from groupqueue.outbox import models, queries

UNIQUE_FIELDS = {
    models.HandledMessages: ("queue", "group_key"),
    models.InboxRecord: ("message_id", "queue_key"),
    models.KeptCheckpoint: ("queue_key",),
    models.QueueState: ("name_key", "queue_key"),
}
"""The rows that workers leave behind. A fixture may have them under other primary keys."""


def replace_row(sender: Any, instance: Any, using: str, *, raw: bool, **_: object) -> None:
    """Delete the row that a fixture's row would conflict with."""
    if raw:
        key = {name: getattr(instance, name) for name in UNIQUE_FIELDS[sender]}
        sender.objects.using(using).filter(**key)._raw_delete(using)


def name_flushed_database(using: str, plan: object = None, **_: object) -> None:
    """Name the database at once, or running processes would use another name than new ones."""
    table = models.DatabaseName._meta.db_table
    # Only `migrate` has a plan. It must leave the table empty for a dump that is loaded next.
    if plan is None and table in connections[using].introspection.table_names():
        queries.create_database_name(using)
