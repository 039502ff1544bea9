"""Tests for parsing and formatting rate limits."""

from __future__ import annotations

import pytest

from groupqueue.core.rate_limits import Rate, format_rate, parse_rate
from groupqueue.exceptions import InvalidArgument
from tests.table_rows import row

SECOND, MINUTE = 1_000_000, 60_000_000


def test_valid_rates_are_parsed():
    for text, rate in [
        ("1/s", Rate(SECOND)),
        ("10/m", Rate(6 * SECOND)),
        ("10/m:4", Rate(6 * SECOND, 4)),
        ("100/h", Rate(36 * SECOND)),
        ("1/d", Rate(86_400 * SECOND)),
        ("1/5m", Rate(5 * MINUTE)),
        ("3/2s:9", Rate(666_667, 9)),
        (" 10 / m : 4 ", Rate(6 * SECOND, 4)),
        ("999999999/s", Rate(1)),
        ("1/3660d", Rate(3660 * 86_400 * SECOND)),
    ]:
        assert parse_rate(text) == rate


def test_interval_is_rounded_up():
    for count in (3, 7, 9, 11, 1001, 300_000):
        assert parse_rate(f"{count}/m").interval_us * count >= MINUTE


def test_invalid_rate_is_rejected():
    invalid_rates = [
        "", "10", "10/", "/m", "10/x", "10/M", "0/m", "10/0m", "10/m:0", "-1/s", "1.5/s", "10/m:",
        "٣/m", "none", "1/3661d", "2/d:7321", "1/999999d:999999999", None, 10, b"10/m",
    ]  # fmt: skip
    for text in invalid_rates:
        with row(text), pytest.raises(InvalidArgument, match="invalid rate"):
            parse_rate(text)


def test_rate_is_formatted_in_shortest_form():
    for text, expected in [
        ("10/m", "10/m"),
        ("10/m:4", "10/m:4"),
        ("7/m", "7/m"),
        ("1/5m", "12/h"),
        ("60/h", "1/m"),
        ("1/7s", "1/7s"),
        ("11/7s", "11/7s"),
        ("1/2d", "1/2d"),
        ("100/s", "100/s"),
        ("1/1000d", "1/86400000s"),
    ]:
        assert parse_rate(text).text == expected


def test_formatted_rate_is_parsed_back_to_the_same_rate():
    for count in [1, 2, 3, 7, 10, 11, 97, 1000]:
        for unit in ["s", "m", "h", "d", "7s", "90m"]:
            rate = parse_rate(f"{count}/{unit}:3")

            assert parse_rate(rate.text) == rate
            assert format_rate(rate.argument.encode()) == rate.text


def test_malformed_stored_rate_is_returned_unchanged():
    for stored in ["none", "", "garbage", "0 1", "1000 0", "5 x", "² 1"]:
        assert format_rate(stored.encode()) == stored
    assert format_rate(b"9" * 5000 + b" 1") == "9" * 5000 + " 1"
