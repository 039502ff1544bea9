"""Handlers that write one row per message."""

from __future__ import annotations

from benchmarks.commits.models import Note
from groupqueue import Delivery, handler


@handler("plain")
def write(delivery: Delivery) -> None:
    Note.objects.create(number=delivery.payload)


@handler("once", once=True)
def write_once(delivery: Delivery) -> None:
    Note.objects.create(number=delivery.payload)
