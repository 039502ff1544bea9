"""Read the flight data and convert it to messages."""

from __future__ import annotations

import csv
import gzip
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

from groupqueue import Outgoing

DATA_FILE = Path(__file__).resolve().parent.parent / "data" / "flights-2013-01.csv.gz"
TEXT_COLUMNS = ("scheduled_departure", "carrier", "tail_number", "origin", "destination")

# Carriers that fly farther from New York get a higher priority: Hawaiian first, then the
# transcontinental, major and low-cost carriers. Regional carriers default to 0.
PRIORITIES = {
    "HA": 4,
    **dict.fromkeys(("AS", "VX"), 3),
    **dict.fromkeys(("AA", "DL", "UA", "US"), 2),
    **dict.fromkeys(("B6", "F9", "FL", "WN"), 1),
}

Row = dict[str, Any]


def read_rows(limit: int | None = None) -> Iterator[Row]:
    """Yield up to `limit` rows in file order, converting missing values (NA) to None."""
    with gzip.open(DATA_FILE, "rt", encoding="utf-8", newline="") as file:
        for row in islice(csv.DictReader(file), limit):
            yield {
                name: None if value == "NA" else value if name in TEXT_COLUMNS else int(value)
                for name, value in row.items()
            }


def departures(rows: Iterable[Row]) -> Iterator[Outgoing]:
    """Yield a message for each row that has an aircraft tail number, using that as the group."""
    for row in rows:
        if row["tail_number"]:
            priority = PRIORITIES.get(row["carrier"], 0)
            yield Outgoing("flights.departed", row, group=row["tail_number"], priority=priority)


def out_of_order(recorded: Iterable[Row], rows: Iterable[Row]) -> list[str]:
    """Return the aircraft whose flights were skipped, duplicated or recorded out of order."""
    expected = _by_aircraft(rows)
    return [
        aircraft
        for aircraft, flights in _by_aircraft(recorded).items()
        if flights != expected[aircraft][: len(flights)]
    ]


def _by_aircraft(rows: Iterable[Row]) -> defaultdict[str, list[Row]]:
    flights = defaultdict(list)
    for row in rows:
        flights[row["tail_number"]].append(row)
    return flights
