"""Models for the published messages and the rows that handlers write.

They have no constraints, so that errors show up in the data.
"""

from __future__ import annotations

from django.db import models


class Publication(models.Model):
    """A message, committed with its outbox row. See `history.Publication` for the fields."""

    number = models.BigAutoField(primary_key=True)
    kind = models.TextField()
    group = models.TextField(db_index=True)
    message_id = models.TextField()
    transaction = models.BigIntegerField()
    once = models.BooleanField()
    order = models.TextField()
    delay = models.FloatField()
    due_at = models.FloatField()
    coalesces = models.BooleanField()
    defect = models.TextField()
    parent = models.BigIntegerField()

    def __str__(self) -> str:
        return f"{self.kind} {self.number}"


class Effect(models.Model):
    """A row written by a handler. Primary keys reflect the insertion order."""

    number = models.BigIntegerField(db_index=True)
    at = models.FloatField()
    token = models.BigIntegerField(default=0)
    is_complete = models.BooleanField(default=True)

    def __str__(self) -> str:
        return f"effect of {self.number}"
