"""Without USE_TZ, `timezone.now()` is accepted wherever a datetime is."""

from __future__ import annotations

import datetime
from typing import Any

import pytest
from django.utils import timezone

from groupqueue import DeadLetterFilter, HaltFilter, Snooze
from groupqueue.exceptions import InvalidArgument

HOUR = datetime.timedelta(hours=1)


@pytest.fixture(autouse=True)
def _without_time_zones(settings: Any) -> None:
    settings.USE_TZ = False
    settings.TIME_ZONE = "Asia/Tokyo"


def test_snooze() -> None:
    assert Snooze(timezone.now() + 2 * HOUR).delay_seconds == pytest.approx(7200, abs=1800)


@pytest.mark.parametrize("filter_class", [DeadLetterFilter, HaltFilter])
def test_filters(filter_class: Any) -> None:
    now = timezone.now()

    selection = filter_class(since=now, until=datetime.datetime.max)  # noqa: DTZ901

    assert selection.since == datetime.datetime.fromtimestamp(now.timestamp(), datetime.UTC)
    assert selection.until.tzinfo is not None


@pytest.mark.parametrize("build", [Snooze, lambda now: DeadLetterFilter(since=now)])
def test_naive_datetime_is_rejected_with_time_zones(settings: Any, build: Any) -> None:
    now = timezone.now()
    settings.USE_TZ = True

    with pytest.raises(InvalidArgument, match="aware"):
        build(now)
