"""Handlers that write one row per message or do nothing."""

from __future__ import annotations

from benchmarks.workloads.models import Note
from groupqueue import Delivery, handler


@handler("plain")
def write(delivery: Delivery) -> None:
    Note.objects.create(number=delivery.payload)


@handler("empty")
def ignore(delivery: Delivery) -> None:
    """Do nothing."""


@handler("once", once=True)
def write_once(delivery: Delivery) -> None:
    Note.objects.create(number=delivery.payload)
