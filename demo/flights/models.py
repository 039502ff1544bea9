"""The demo's database model."""

from __future__ import annotations

from typing import ClassVar

from django.db import models


class Flight(models.Model):
    """A recorded departure. Primary keys reflect the order of handling."""

    message = models.CharField("message id", max_length=32, unique=True)
    aircraft = models.CharField("tail number", max_length=20)
    details = models.JSONField()

    objects: ClassVar[models.Manager[Flight]] = models.Manager()

    def __str__(self) -> str:
        return f"{self.aircraft}, {self.message}"
