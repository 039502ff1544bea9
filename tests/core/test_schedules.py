"""At which moments does a schedule tick, also when the clocks are changed?"""

from __future__ import annotations

import datetime
import re
from typing import Any

import pytest

from groupqueue.core.schedules import Schedule, build_schedule
from groupqueue.exceptions import ConfigurationError

pytest.importorskip("cronsim")
MINUTE = datetime.timedelta(minutes=1)


def declared(**options: Any) -> Schedule:
    fields = ("cron", "every", "timezone", "group", "missed", "overlap")
    schedule = build_schedule("reports.daily", **dict.fromkeys(fields) | options)
    assert schedule is not None
    return schedule


def ticks(schedule: Schedule, since: str, until: str) -> list[str]:
    """Return the ticks that someone finds who looks each minute, in the schedule's own time."""
    now, end = map(datetime.datetime.fromisoformat, (since, until))
    found: list[datetime.datetime] = []
    while now <= end:
        latest, following = schedule.times.latest(now), schedule.times.following(now)
        assert latest is not None
        assert following is not None
        assert latest <= now < following
        if latest not in found[-1:]:
            found.append(latest)
        now += MINUTE
    return [f"{tick.astimezone(schedule.times.zone):%d %H:%M %z}" for tick in found[1:]]


def test_a_tick_that_summer_time_leaves_out_comes_right_after_the_gap() -> None:
    schedule = declared(cron="30 2 * * *", timezone="Europe/Berlin")

    found = ticks(schedule, "2027-03-27T00:00+01:00", "2027-03-29T12:00+02:00")

    assert found == ["27 02:30 +0100", "28 03:00 +0200", "29 02:30 +0200"]


def test_a_tick_whose_hour_comes_twice_comes_once() -> None:
    schedule = declared(cron="30 2 * * *", timezone="Europe/Berlin")

    found = ticks(schedule, "2027-10-30T00:00+02:00", "2027-11-01T12:00+01:00")

    assert found == ["30 02:30 +0200", "31 02:30 +0200", "01 02:30 +0100"]


def test_what_ticks_each_hour_does_so_in_both_hours_of_the_same_name() -> None:
    schedule = declared(cron="0 * * * *", timezone="Europe/Berlin")

    found = ticks(schedule, "2027-10-31T00:30+02:00", "2027-10-31T03:10+01:00")

    assert found == ["31 01:00 +0200", "31 02:00 +0200", "31 02:00 +0100", "31 03:00 +0100"]


def test_an_interval_ticks_at_full_multiples_whenever_it_was_declared() -> None:
    found = ticks(declared(every="15m"), "2027-03-01T11:50+00:00", "2027-03-01T12:20+00:00")

    assert found == ["01 12:00 +0000", "01 12:15 +0000"]
    assert declared(every="90m") == declared(every=5400)
    assert declared(every="15m").group == "reports.daily"


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"cron": "61 * * * *", "timezone": "UTC"}, "cron=…) must be a cron .*'61 .*: Bad minute"),
        ({"cron": "daily", "timezone": "UTC"}, "cron=…) .*'daily': Wrong number of fields"),
        ({"cron": "0 0 31 2 *", "timezone": "UTC"}, "cron=…) .*Bad day-of-month"),
        ({"cron": 3, "timezone": "UTC"}, "cron=…) must be a cron expression .*, not 3"),
        ({"cron": "0 3 * * *", "timezone": "Berlin"}, "timezone=…) must be the name of .*'Berlin'"),
        ({"cron": "0 3 * * *", "timezone": "../x"}, "timezone=…) must be the name of a time zone"),
        ({"every": "15 minutes"}, "every=…) must be a length of time .*'15 minutes'"),
        ({"every": 0.5}, "every=…) must be 1 second or more, not 0.5"),
        ({"every": "1h", "cron": "0 3 * * *"}, "cron=…) and every exclude each other"),
        ({"every": "1h", "timezone": "UTC"}, "timezone=…) goes with cron"),
        ({"every": "1h", "missed": "all"}, "missed=…) must be 'once' or 'skip', not 'all'"),
        ({"every": "1h", "overlap": True}, "overlap=…) must be 'queue' or 'skip', not True"),
        ({"every": "1h", "group": ""}, "group=…): group '' has 0 bytes"),
        ({"group": "reports"}, "group=…) goes with cron or every"),
    ],
)
def test_a_wrong_option_is_refused_by_name(options: dict[str, Any], named: str) -> None:
    with pytest.raises(ConfigurationError) as refused:
        declared(**options)

    pattern = named.replace("…)", r"…\)")
    assert re.match(rf"@handler\('reports.daily', {pattern}", str(refused.value))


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
def test_six_field_cron_across_dst(cron: str, zone: str, start: str, expected: list[str]) -> None:
    times = declared(cron=cron, timezone=zone).times
    tick = datetime.datetime.fromisoformat(start).replace(tzinfo=times.zone)

    for wall_time in expected:
        tick = times.following(tick)
        assert f"{tick.astimezone(times.zone):%d %H:%M:%S}" == wall_time
        step = (times.following(tick) - tick) / 100
        assert {times.latest(tick + number * step) for number in range(100)} == {tick}
