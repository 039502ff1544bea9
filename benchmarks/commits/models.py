"""The table that the benchmark's publishers and handlers write to."""

from __future__ import annotations

from django.db import models
from django.db.models.functions import Now


class Note(models.Model):
    number = models.IntegerField()
    written_at = models.DateTimeField(db_default=Now())

    def __str__(self) -> str:
        return str(self.pk)
