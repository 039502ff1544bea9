"""Which handler do groupqueue's workers find? The one that the job asks for."""

from __future__ import annotations

from benchmarks.work.models import book
from benchmarks.work.workload import job
from groupqueue import Delivery, handler

OPTIONS = dict(job().options)

if "batch" in OPTIONS:

    @handler("book", batch=OPTIONS["batch"])
    def book_all(deliveries: list[Delivery]) -> None:
        """Book a list of messages with one update."""
        book(deliveries[0].payload[0], *(delivery.payload[1] for delivery in deliveries))

else:

    @handler("book", once="once" in OPTIONS)
    def book_one(delivery: Delivery) -> None:
        """Book one message."""
        book(*delivery.payload)
