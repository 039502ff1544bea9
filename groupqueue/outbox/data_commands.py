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
    if raw:  # The row comes from `loaddata`.
        key = {name: getattr(instance, name) for name in UNIQUE_FIELDS[sender]}
        sender.objects.using(using).filter(**key)._raw_delete(using)


def name_flushed_database(using: str, plan: object = None, **_: object) -> None:
    """Give the database a name again as soon as `flush` has deleted its `DatabaseName` row.

    Otherwise, running processes would keep using the old name, while new ones created another.
    """
    table = models.DatabaseName._meta.db_table
    # Both `flush` and `migrate` send post_migrate, but only `migrate` passes a plan. It must leave
    # the table empty, because a dump with its own name may be loaded next.
    is_flush = plan is None
    if is_flush and table in connections[using].introspection.table_names():
        queries.create_database_name(using)
