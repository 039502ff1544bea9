"""Tests for the arguments of `Snooze` and `Retry`."""

from __future__ import annotations

import datetime
from typing import Any

import pytest

from groupqueue.exceptions import MAX_DELAY_SECONDS, InvalidArgument, Retry, Snooze
from tests.table_rows import row

UTC = datetime.UTC


def test_duration_is_converted_to_seconds():
    for until, seconds in [
        (0, 0),
        (90, 90),
        (0.5, 0.5),
        (10**9, 10**9),
        (datetime.timedelta(minutes=2), 120),
    ]:
        assert Snooze(until).delay_seconds == seconds


def test_aware_datetime_is_converted_to_a_non_negative_delay():
    for zone in [UTC, datetime.timezone(datetime.timedelta(hours=-9))]:
        before = datetime.datetime.now(tz=UTC)
        until = (before + datetime.timedelta(hours=1)).astimezone(zone)

        delay_seconds = Snooze(until).delay_seconds

        after = datetime.datetime.now(tz=UTC)
        assert (until - after).total_seconds() <= delay_seconds <= (until - before).total_seconds()

    assert Snooze(datetime.datetime(2000, 1, 1, tzinfo=UTC)).delay_seconds == 0


@pytest.mark.parametrize("kind", [Retry, Snooze])
@pytest.mark.parametrize("delay", [-0.001, -3600, datetime.timedelta(seconds=-1)], ids=str)
def test_time_that_has_passed_counts_as_now(kind, delay):
    assert kind(delay).delay_seconds == 0


@pytest.mark.parametrize("kind", [Retry, Snooze])
@pytest.mark.parametrize(
    ("delay", "is_too_long"), [("120", False), ("2w", False), (b"120", False), ("99999d", True)]
)
def test_limit_is_only_reported_for_a_delay_that_exceeds_it(
    kind: type[Exception], delay: Any, *, is_too_long: bool
) -> None:
    with pytest.raises(InvalidArgument) as raised:
        kind(delay)

    assert (str(MAX_DELAY_SECONDS) in str(raised.value)) == is_too_long


def test_invalid_delay_is_rejected():
    for until in [
        datetime.datetime(2030, 1, 1),  # noqa: DTZ001 - naive on purpose
        float("-inf"),
        float("nan"),
        float("inf"),
        # Too large for the Lua scripts. Without validation, settlement would fail.
        10**9 + 1,
        datetime.timedelta(days=365 * 32),
        datetime.datetime(9999, 1, 1, tzinfo=UTC),
    ]:
        with row(until), pytest.raises(InvalidArgument, match="Snooze"):
            Snooze(until)
