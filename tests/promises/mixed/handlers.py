"""Record deliveries in the `effects` table."""

from __future__ import annotations

from django.conf import settings
from django.db import connection

from groupqueue import Delivery, handler


@handler("mixed.record")
def record(delivery: Delivery) -> None:
    """Record every delivery, including the duplicates that `once` would hide."""
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO effects (name, number, publisher, worker) VALUES (%s, %s, %s, %s)",
            [delivery.group, *delivery.payload, settings.RELEASE],
        )


@handler("mixed.record_once", once=True)
def record_once(delivery: Delivery) -> None:
    record(delivery)
