"""Delete the rows that a test run leaves in a database that Django doesn't clean up.

A plain `unittest.TestCase` commits its rows, to the site's own database if no other test needs a
test database. The site ignores them, because they have the run's `QueueConfig.stored_name`.
"""

from __future__ import annotations

from dataclasses import dataclass

from django.db import connections

from groupqueue.common import key_prefix_for_tests
from groupqueue.outbox import models


def register(using: str, queue: str, stored_name: str, queue_key: str) -> None:
    """Schedule the deletion of a queue's rows, unless a TestCase will roll them back."""
    connection = connections[using]
    is_rolled_back = any(
        getattr(block, "_from_testcase", False) for block in connection.atomic_blocks
    )
    if not is_rolled_back:
        cleanup = _Cleanup(stored_name, queue_key, using, connection.settings_dict["NAME"])
        key_prefix_for_tests.row_cleanups[cleanup] = queue


@dataclass(frozen=True)
class _Cleanup:
    """Deletes the rows of one queue in one database."""

    stored_name: str
    queue_key: str
    using: str
    database_name: str

    def __call__(self) -> bool:
        """Delete the rows. Return False if that has to be tried again later."""
        connection = connections[self.using]
        if connection.settings_dict["NAME"] != self.database_name:
            return True  # They were in a test database, which has been destroyed.
        if connection.in_atomic_block:
            return False  # A TestCase has begun, and would roll the deletion back.
        tables = (
            models.OutgoingMessage.objects.filter(queue=self.stored_name),
            models.HandledMessages.objects.filter(queue=self.stored_name),
            models.InboxRecord.objects.filter(queue_key=self.queue_key),
            models.KeptMessage.objects.filter(queue_key=self.queue_key),
            models.KeptCheckpoint.objects.filter(queue_key=self.queue_key),
            models.QueueState.objects.filter(queue_key=self.queue_key),
        )
        for rows in tables:
            rows._raw_delete(self.using)
        return True
