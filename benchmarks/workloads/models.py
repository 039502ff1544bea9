"""The tables that the benchmarks write to."""

from __future__ import annotations

from django.db import models
from django.db.models.functions import Now


class Flight(models.Model):
    number = models.IntegerField()

    def __str__(self) -> str:
        return str(self.number)


class SeenMessage(models.Model):
    """The smallest possible inbox. Unlike `once`, it doesn't fence stale workers or expire."""

    id = models.UUIDField(primary_key=True)

    def __str__(self) -> str:
        return str(self.id)


class Note(models.Model):
    number = models.IntegerField()
    written_at = models.DateTimeField(db_default=Now())

    def __str__(self) -> str:
        return str(self.pk)


class Account(models.Model):
    """An account, which corresponds to one message group."""

    balance = models.IntegerField(default=0)
    highest = models.IntegerField(default=0)

    def __str__(self) -> str:
        return str(self.pk)

    def apply(self, *numbers: int) -> bool:
        """Add deposits to the balance without saving. Return True if they arrived out of order."""
        is_late = numbers[0] <= self.highest
        self.balance += sum(numbers)
        self.highest = max(self.highest, *numbers)
        return is_late
