"""The tables that the insert workloads write to."""

from __future__ import annotations

from django.db import models


class Flight(models.Model):
    number = models.IntegerField()

    def __str__(self) -> str:
        return str(self.number)


class SeenMessage(models.Model):
    """The smallest possible inbox. Unlike `once`, it doesn't fence stale workers or expire."""

    id = models.UUIDField(primary_key=True)

    def __str__(self) -> str:
        return str(self.id)
