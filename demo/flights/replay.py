"""Does a month of flights come through the queue, complete and in order?"""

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

LOOK_EVERY_SECONDS = 0.5


@dataclass(kw_only=True)
class Result:
    """What became of the file's rows."""

    read: int
    published: int
    rejected: int
    """Rows that name no aircraft, so that their flights have no group."""
    processed: int
    out_of_order: int
    """Aircraft whose flights are not in the table as they are in the file."""
    duplicates: int
    """Deliveries that had to be repeated; no flight is entered twice for that."""
    seconds: float
    messages_per_second: float

    @property
    def is_right(self) -> bool:
        """Whether nothing is lost and every aircraft's flights are in order."""
        return self.processed == self.published and not self.out_of_order

    def __str__(self) -> str:
        if not self.is_right:
            return (
                f"Of {self.published:,} published flights {self.processed:,} were entered, and"
                f" {self.out_of_order:,} aircraft have other flights than in the file, or in"
                " another order."
            )
        return (
            f"{PROCESSES} workers entered {self.processed:,} flights in {self.seconds:.1f} s,"
            f" {self.messages_per_second:,.0f} a second.\n"
            "No flight is missing, and each aircraft has its own in the order of the file.\n"
            f"Rows left out because they name no aircraft: {self.rejected:,}."
            f" Repeated deliveries: {self.duplicates:,}."
        )


def run(limit: int | None = None) -> Result:
    """Publish the file's flights while workers enter them, then compare the table with the file."""
    rows = list(read_rows(limit))
    messages = list(departures(rows))
    with fresh_workers("--concurrency=2", "--max-seconds=1800") as workers:
        while len(get_queue().snapshot().workers) < PROCESSES:
            if workers.poll() is not None:
                raise CommandError(f"the workers do not start; {LOG} says why")
            time.sleep(LOOK_EVERY_SECONDS)
        started_at = time.monotonic()
        progress = Progress(len(messages))
        unpublished = iter(messages)
        while hundred := list(islice(unpublished, 100)):
            publish_many(hundred)
            progress.show(Flight.objects.count())
        while workers.poll() is None and _is_busy():
            progress.show(Flight.objects.count())
            time.sleep(LOOK_EVERY_SECONDS)
        progress.show(Flight.objects.count(), is_last=True)
        seconds = time.monotonic() - started_at
    return check(rows, seconds)


def check(rows: list[Row], seconds: float) -> Result:
    """Compare the table with the file's rows."""
    entered = list(Flight.objects.order_by("id").values_list("details", flat=True))
    published = sum(1 for _ in departures(rows))
    counters = Counter(get_queue().snapshot().counters)
    return Result(
        read=len(rows),
        published=published,
        rejected=len(rows) - published,
        processed=len(entered),
        out_of_order=len(out_of_order(entered, rows)),
        duplicates=counters["delivered"] - counters["released"] - counters["acked"],
        seconds=round(seconds, 2),
        messages_per_second=round(len(entered) / seconds, 1),
    )


def _is_busy() -> bool:
    """Say whether any group is due, leased or between two attempts; halted ones are not."""
    return any(tier.groups > tier.held for tier in get_queue().snapshot().tiers)
