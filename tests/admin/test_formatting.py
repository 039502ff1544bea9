"""Tests for the formatting of numbers, times and untrusted text."""

from __future__ import annotations

import datetime

from django.test import override_settings
from django.utils import translation

from groupqueue.admin import formatting


def test_duration_has_at_most_two_units() -> None:
    for seconds, expected in [
        (-3, "0.0 s"),
        (0.0042, "4.2 ms"),
        (0.05, "50 ms"),
        (0.49, "0.4 s"),
        (0.999, "0.9 s"),
        (1, "1 s"),
        (59.9, "59 s"),
        (60, "1 min 0 s"),
        (200.5, "3 min 20 s"),
        (3599, "59 min 59 s"),
        (7500, "2 h 5 min"),
        (86_399, "23 h 59 min"),
        (86_400 * 4 + 3600 * 3 + 59, "4 d 3 h"),
    ]:
        assert formatting.format_duration(seconds) == expected


def test_numbers_are_localised() -> None:
    with translation.override("de"):
        assert formatting.count(1234567).text == "1.234.567"
        assert formatting.duration(0.5).text == "0,5 s"
        assert formatting.duration(1234.5).title == "1.234,500 s"


def test_timestamp_uses_current_time_zone() -> None:
    value = datetime.datetime(2026, 11, 30, 2, 3, 4, 567_000, tzinfo=datetime.UTC)

    with override_settings(TIME_ZONE="Europe/Vienna"):
        cell = formatting.timestamp(value)

    assert cell.text == "2026-11-30 03:03:04 CET"
    assert cell.title == "2026-11-30 03:03:04.567+01:00"


def test_missing_timestamp_is_shown_as_a_dash() -> None:
    now = datetime.datetime.now(tz=datetime.UTC)

    assert formatting.since(None, now).text == formatting.EMPTY_VALUE


def test_invisible_characters_are_escaped() -> None:
    for text, expected in [
        ("order-17", "order-17"),
        ("日本 é", "日本 é"),
        ("a\nb", "a\\nb"),
        ("\x00", "\\x00"),
        ("\u202egnp.exe", "\\u202egnp.exe"),
        ("\udc80", "\\udc80"),
    ]:
        assert formatting.printable(text) == expected
    assert formatting.identifier(" ").text == "' '", "a blank link can't be clicked"


def test_multiline_text_is_collapsed_with_tooltip() -> None:
    cell = formatting.long_text("ValueError: no\n  File x, line 3\x07")

    assert cell.text == "ValueError: no File x, line 3\\x07"
    assert cell.title == "ValueError: no\n  File x, line 3\\x07"
