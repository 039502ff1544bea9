"""Tests for cron and interval schedules, including DST changes."""

from __future__ import annotations

import datetime
import re
from typing import Any

import pytest

from groupqueue.core.periodic_schedules import Schedule, build_schedule
from groupqueue.exceptions import ConfigurationError

pytest.importorskip("cronsim")
MINUTE = datetime.timedelta(minutes=1)


def make_schedule(**options: Any) -> Schedule:
    schedule = build_schedule("reports.daily", "default", options, "{}=…)".format, lambda: "UTC")
    assert schedule is not None
    return schedule


def poll_ticks(schedule: Schedule, since: str, until: str) -> list[str]:
    """Poll a schedule every minute and return its ticks in local time."""
    now, end = map(datetime.datetime.fromisoformat, (since, until))
    ticks: list[datetime.datetime] = []
    while now <= end:
        latest, following = schedule.times.latest(now), schedule.times.following(now)
        assert latest is not None
        assert following is not None
        assert latest <= now < following
        if latest not in ticks[-1:]:
            ticks.append(latest)
        now += MINUTE
    return [f"{tick.astimezone(schedule.times.zone):%d %H:%M %z}" for tick in ticks[1:]]


@pytest.mark.long
def test_tick_in_dst_gap_fires_after_gap() -> None:
    schedule = make_schedule(cron="30 2 * * *", timezone="Europe/Berlin")

    ticks = poll_ticks(schedule, "2027-03-27T00:00+01:00", "2027-03-29T12:00+02:00")

    assert ticks == ["27 02:30 +0100", "28 03:00 +0200", "29 02:30 +0200"]


@pytest.mark.long
def test_tick_in_repeated_hour_fires_once() -> None:
    schedule = make_schedule(cron="30 2 * * *", timezone="Europe/Berlin")

    ticks = poll_ticks(schedule, "2027-10-30T00:00+02:00", "2027-11-01T12:00+01:00")

    assert ticks == ["30 02:30 +0200", "31 02:30 +0200", "01 02:30 +0100"]


def test_hourly_cron_fires_twice_in_the_hour_repeated_when_dst_ends() -> None:
    schedule = make_schedule(cron="0 * * * *", timezone="Europe/Berlin")

    ticks = poll_ticks(schedule, "2027-10-31T00:30+02:00", "2027-10-31T03:10+01:00")

    assert ticks == ["31 01:00 +0200", "31 02:00 +0200", "31 02:00 +0100", "31 03:00 +0100"]


def test_interval_is_aligned_to_epoch() -> None:
    ticks = poll_ticks(
        make_schedule(every="15m"), "2027-03-01T11:50+00:00", "2027-03-01T12:20+00:00"
    )

    assert ticks == ["01 12:00 +0000", "01 12:15 +0000"]
    assert make_schedule(every="90m") == make_schedule(every=5400)
    assert make_schedule(every="15m").group == "reports.daily"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"cron": "61 * * * *", "timezone": "UTC"}, "cron=…) must be a cron .*'61 .*: Bad minute"),
        ({"cron": "daily", "timezone": "UTC"}, "cron=…) .*'daily': Wrong number of fields"),
        ({"cron": "0 0 31 2 *", "timezone": "UTC"}, "cron=…) .*Bad day-of-month"),
        ({"cron": 3, "timezone": "UTC"}, "cron=…) .*cron expression .* 3$"),
        ({"cron": "0 3 * * *", "timezone": "Berlin"}, "timezone=…) must be the name of .*'Berlin'"),
        ({"cron": "0 3 * * *", "timezone": "../x"}, "timezone=…) must be the name of a time zone"),
        ({"every": "15 months"}, "every=…) .*'15 months'"),
        ({"every": 0.5}, "every=…) .*1 second.* 0.5"),
        ({"every": "1h", "cron": "0 3 * * *"}, "cron=…) .*every"),
        ({"every": "1h", "timezone": "UTC"}, "timezone=…) .*cron"),
        ({"every": "1h", "missed": "all"}, "missed=…) .*'once' or 'skip'.*'all'"),
        ({"every": "1h", "overlap": True}, "overlap=…) .*'queue' or 'skip'.*True"),
        ({"every": "1h", "group": ""}, "group=…): .*0 bytes"),
        ({"group": "reports"}, "group=…) .*cron or every"),
    ],
)
def test_invalid_option_is_rejected(options: dict[str, Any], expected: str) -> None:
    with pytest.raises(ConfigurationError) as exc_info:
        make_schedule(**options)

    pattern = expected.replace("…)", r"…\)")
    assert re.match(pattern, str(exc_info.value))


@pytest.mark.parametrize(
    ("cron", "zone", "start", "expected"),
    [
        ("0 30 2 * * *", "Europe/Berlin", "2027-03-28", ["28 03:00:00", "29 02:30:00"]),
        ("0 30 2 * * *", "Europe/Berlin", "2027-10-31", ["31 02:30:00", "01 02:30:00"]),
        ("15,45 30 2 * * *", "Europe/Berlin", "2027-03-28", ["28 03:00:00", "29 02:30:15"]),
        (
            "*/30 30 2 * * *",
            "Europe/Berlin",
            "2027-10-31",
            ["31 02:30:00", "31 02:30:30", "01 02:30:00"],
        ),
        ("5 30 * * * *", "Europe/Berlin", "2027-10-31T02:00", ["31 02:30:05", "31 02:30:05"]),
        ("5 15 2 * * *", "Australia/Lord_Howe", "2027-10-03", ["03 02:30:00", "04 02:15:05"]),
    ],
)
def test_six_field_cron_fires_at_expected_times_across_dst_changes(
    cron: str, zone: str, start: str, expected: list[str]
) -> None:
    times = make_schedule(cron=cron, timezone=zone).times
    tick = datetime.datetime.fromisoformat(start).replace(tzinfo=times.zone)

    for wall_time in expected:
        tick = times.following(tick)
        assert f"{tick.astimezone(times.zone):%d %H:%M:%S}" == wall_time
        step = (times.following(tick) - tick) / 100
        assert {times.latest(tick + number * step) for number in range(100)} == {tick}
