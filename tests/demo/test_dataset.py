"""Tests for reading the flight data and checking its order."""

from __future__ import annotations

from demo.flights.dataset import Row, departures, out_of_order, read_rows


def test_only_flights_with_a_tail_number_become_messages() -> None:
    rows = list(read_rows())
    messages = list(departures(rows))
    assert (len(rows), len(messages)) == (27_004, 26_849)
    assert (messages[0].group, messages[0].priority) == ("N14228", 2)
    assert messages[0].payload == {
        "scheduled_departure": "2013-01-01T10:15Z",
        "carrier": "UA",
        "flight": 1545,
        "tail_number": "N14228",
        "origin": "EWR",
        "destination": "IAH",
        "departure_delay_min": 2,
        "arrival_delay_min": 11,
        "air_time_min": 227,
        "distance_mi": 1400,
    }


def test_order_check_detects_reordered_skipped_and_duplicate_flights() -> None:
    def flights(text: str) -> list[Row]:
        return [{"tail_number": name, "flight": int(number)} for name, number in text.split()]

    file = flights("a1 b1 a2 b2 a3")
    for recorded, expected in {
        "a1 b1 a2 b2 a3": [],
        "b1 b2 a1 a2 a3": [],  # Different aircraft may be handled in any order.
        "a1 a2": [],  # The remaining flights have not been handled yet.
        "a2 a1 a3 b1 b2": ["a"],
        "a1 a3 b1 b2": ["a"],
        "a1 a1 a2 b1 b2": ["a"],
        "a1 a2 a3 a4 b1": ["a"],
        "a1 b9": ["b"],
        "c1": ["c"],
    }.items():
        assert out_of_order(flights(recorded), file) == expected, recorded
