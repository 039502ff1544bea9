"""Replay a month of flights through the queue and check that all arrive in order."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import dataclass
from itertools import islice

from django.core.management import CommandError

from demo.flights.dataset import Row, departures, out_of_order, read_rows
from demo.flights.models import Flight
from demo.flights.progress import Progress
from demo.flights.workers import LOG, PROCESSES, fresh_workers
from groupqueue import get_queue, publish_many

POLL_SECONDS = 0.5


@dataclass(kw_only=True)
class Result:
    """The summary of a demo run."""

    read: int
    published: int
    rejected: int
    """Rows skipped because they have no tail number to use as a group."""
    processed: int
    out_of_order: int
    """Aircraft whose recorded flights differ from the file."""
    duplicates: int
    """Number of redeliveries. A redelivery doesn't create a duplicate row."""
    seconds: float
    messages_per_second: float

    @property
    def is_correct(self) -> bool:
        """Whether all flights were processed, and each aircraft's flights are in order."""
        return self.processed == self.published and not self.out_of_order

    def __str__(self) -> str:
        if not self.is_correct:
            return (
                f"Recorded {self.processed:,} of {self.published:,} published flights."
                f" {self.out_of_order:,} aircraft have wrong or out-of-order flights."
            )
        return (
            f"{PROCESSES} workers recorded {self.processed:,} flights in {self.seconds:.1f} s"
            f" ({self.messages_per_second:,.0f} per second).\n"
            "No flight is missing, and every aircraft's flights are in order.\n"
            f"Rows skipped for a missing tail number: {self.rejected:,}."
            f" Repeated deliveries: {self.duplicates:,}."
        )


def run(limit: int | None = None) -> Result:
    """Publish and process the flights, then compare the database with the source file."""
    rows = list(read_rows(limit))
    messages = list(departures(rows))
    with fresh_workers("--concurrency=2", "--max-seconds=1800", DEMO_REPLAY="1") as workers:
        while len(get_queue().snapshot().workers) < PROCESSES:
            if workers.poll() is not None:
                raise CommandError(f"The workers failed to start. See {LOG} for details.")
            time.sleep(POLL_SECONDS)
        started_at = time.monotonic()
        progress = Progress(len(messages))
        unpublished = iter(messages)
        while batch := list(islice(unpublished, 100)):
            publish_many(batch)
            progress.show(Flight.objects.count())
        while workers.poll() is None and _is_busy():
            progress.show(Flight.objects.count())
            time.sleep(POLL_SECONDS)
        progress.show(Flight.objects.count(), is_last=True)
        seconds = time.monotonic() - started_at
    return check(rows, seconds)


def check(rows: list[Row], seconds: float) -> Result:
    """Compare the flights in the database with those in the source file."""
    recorded = list(Flight.objects.order_by("id").values_list("details", flat=True))
    published = sum(1 for _ in departures(rows))
    counters = Counter(get_queue().snapshot().counters)
    return Result(
        read=len(rows),
        published=published,
        rejected=len(rows) - published,
        processed=len(recorded),
        out_of_order=len(out_of_order(recorded, rows)),
        duplicates=counters["delivered"] - counters["released"] - counters["acked"],
        seconds=round(seconds, 2),
        messages_per_second=round(len(recorded) / seconds, 1),
    )


def _is_busy() -> bool:
    """Return whether any group is due, leased or waiting to retry. Halted groups don't count."""
    return any(tier.groups > tier.held for tier in get_queue().snapshot().tiers)
