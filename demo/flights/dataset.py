"""What is in the data file, and how does it become messages?"""

from __future__ import annotations

import csv
import gzip
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

from groupqueue import Outgoing

FILE = Path(__file__).resolve().parent.parent / "data" / "flights-2013-01.csv.gz"
TEXTS = ("scheduled_departure", "carrier", "tail_number", "origin", "destination")

# The farther a carrier flies from New York, the more urgent its flights: Hawaiian, then
# those that only cross the continent, the large networks, the low-cost carriers, and at
# 0 the regional ones.
PRIORITIES = {
    "HA": 4,
    **dict.fromkeys(("AS", "VX"), 3),
    **dict.fromkeys(("AA", "DL", "UA", "US"), 2),
    **dict.fromkeys(("B6", "F9", "FL", "WN"), 1),
}

Row = dict[str, Any]


def read_rows(limit: int | None = None) -> Iterator[Row]:
    """Yield the file's first rows, or all, in its order; what is missing (NA) is None."""
    with gzip.open(FILE, "rt", encoding="utf-8", newline="") as file:
        for row in islice(csv.DictReader(file), limit):
            yield {
                name: None if value == "NA" else value if name in TEXTS else int(value)
                for name, value in row.items()
            }


def departures(rows: Iterable[Row]) -> Iterator[Outgoing]:
    """Yield a message for each row that names its aircraft, which is the message's group."""
    for row in rows:
        if row["tail_number"]:
            priority = PRIORITIES.get(row["carrier"], 0)
            yield Outgoing("flights.departed", row, group=row["tail_number"], priority=priority)


def out_of_order(entered: Iterable[Row], rows: Iterable[Row]) -> list[str]:
    """Return the aircraft whose entered flights are not their first ones in the file, in order."""
    expected = _by_aircraft(rows)
    return [
        aircraft
        for aircraft, flights in _by_aircraft(entered).items()
        if flights != expected[aircraft][: len(flights)]
    ]


def _by_aircraft(rows: Iterable[Row]) -> defaultdict[str, list[Row]]:
    flights = defaultdict(list)
    for row in rows:
        flights[row["tail_number"]].append(row)
    return flights
