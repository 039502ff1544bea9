"""When does a handler's schedule tick, and what becomes of a tick that was missed?"""

from __future__ import annotations

import datetime
import importlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Literal, get_args
from zoneinfo import ZoneInfo

from groupqueue.core import validators
from groupqueue.core.message_validation import validate_group
from groupqueue.exceptions import ConfigurationError, InvalidMessage

Missed = Literal["once", "skip"]
Overlap = Literal["queue", "skip"]
ScheduleState = Literal["active", "halted", "paused", "unavailable"]

MIN_INTERVAL_SECONDS = 1
"""A message's payload gives its tick in whole seconds."""
_ANY_DAY = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)


@dataclass(frozen=True, slots=True)
class Interval:
    """Ticks a whole number of lengths after the beginning of 1970 in UTC, such as each quarter."""

    length_ms: int

    @property
    def zone(self) -> datetime.tzinfo:
        """The time zone in which a message tells its tick."""
        return datetime.UTC

    def __str__(self) -> str:
        return f"every {validators.format_duration(self.length_ms / 1000)}"

    def latest(self, now: datetime.datetime) -> datetime.datetime | None:
        """Return the last tick that is not after a moment."""
        return _EPOCH + (now - _EPOCH) // self._length * self._length

    def following(self, now: datetime.datetime) -> datetime.datetime | None:
        """Return the first tick after a moment."""
        return _EPOCH + ((now - _EPOCH) // self._length + 1) * self._length

    @property
    def _length(self) -> datetime.timedelta:
        return datetime.timedelta(milliseconds=self.length_ms)


@dataclass(frozen=True, slots=True)
class Cron:
    """Ticks when the clocks of a time zone show what a cron expression says.

    As with Debian's cron, a fixed time that is left out in spring ticks right after the gap, and
    one that comes twice in autumn ticks the first time.
    """

    expression: str
    zone: datetime.tzinfo

    def __str__(self) -> str:
        return f"{self.expression} {self.zone}"

    def latest(self, now: datetime.datetime) -> datetime.datetime | None:
        """Return the last tick that is not after a moment; None when there was none."""
        latest = None
        # In an hour that comes twice, the library counts on from its first time.
        for tick in self._ticks(now):
            if tick > now:
                break
            latest = tick
        # With a fraction of a second, the second itself counts.
        return latest or next(self._ticks(now.replace(microsecond=1), reverse=True), None)

    def following(self, now: datetime.datetime) -> datetime.datetime | None:
        """Return the first tick after a moment; None when none comes any more."""
        return next((tick for tick in self._ticks(now) if tick > now), None)

    def _ticks(
        self, now: datetime.datetime, *, reverse: bool = False
    ) -> Iterator[datetime.datetime]:
        start = now.astimezone(self.zone)
        minute, hour = self.expression.split()[-5:-3]
        is_fixed_time = not minute.startswith("*") and not hour.startswith("*")
        if is_fixed_time:
            # cronsim applies the DST rule only to five fields, so iterate in wall-clock time.
            start = start.replace(tzinfo=None)
        # Yield UTC, because datetimes in the same zone are compared by their wall-clock time.
        for tick in _library().CronSim(self.expression, start, reverse=reverse):
            yield self._first_occurrence(tick) if is_fixed_time else tick.astimezone(datetime.UTC)

    def _first_occurrence(self, wall_time: datetime.datetime) -> datetime.datetime:
        """Return when the zone's clocks first reach or pass a naive time."""
        while True:
            instant = wall_time.replace(tzinfo=self.zone, fold=0).astimezone(datetime.UTC)
            if instant.astimezone(self.zone).replace(tzinfo=None) == wall_time:
                return instant
            wall_time = wall_time.replace(second=0) + datetime.timedelta(minutes=1)


_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """When a handler's topic gets a message by itself, and in which group."""

    times: Interval | Cron
    group: str
    missed: Missed
    """What is published for ticks that came while no worker ran: one message, or none."""
    overlap: Overlap
    """What becomes of a tick whose predecessor's message is not done: it queues up, or is left
    out."""


def tick_payload(tick: datetime.datetime) -> dict[str, str]:
    """Return the payload of a tick's message, which says when it was due."""
    return {"tick": tick.isoformat(timespec="seconds")}


@dataclass(frozen=True, slots=True, kw_only=True)
class Upcoming:
    """When a topic gets its next message by itself, and what became of the last tick."""

    topic: str
    group: str
    times: str
    """Such as "0 3 * * * Europe/Berlin" or "every 15m"."""
    missed: Missed
    overlap: Overlap
    next_at: datetime.datetime | None
    """None when its cron expression names no day that comes any more."""
    last_at: datetime.datetime | None
    """None when it has not ticked yet."""
    became: str
    """"published", or why no message was: "new" (the tick was before the schedule), "late",
    "running" or "full"; empty when it has not ticked yet."""
    state: ScheduleState = "active"
    """Nothing runs while the group is halted or paused, even though ticks may be published."""
    backlog: int | None = field(default=None, compare=False)
    """The number of messages in the group; None if its shard is unavailable."""


def build_schedule(
    topic: str,
    *,
    cron: str | None,
    every: float | datetime.timedelta | str | None,
    timezone: str | None,
    group: str | None,
    missed: Missed | None,
    overlap: Overlap | None,
) -> Schedule | None:
    """Return what a handler's options say; None without `cron` and `every`.

    With `cron` there has to be a `timezone`. Raises ConfigurationError, which names the option.
    """

    def path(name: str) -> str:
        return f"@handler({topic!r}, {name}=…)"

    if cron is None and every is None:
        further = {"timezone": timezone, "group": group, "missed": missed, "overlap": overlap}
        for name, value in further.items():
            if value is not None:
                raise ConfigurationError(f"{path(name)} goes with cron or every")
        return None
    if cron is not None and every is not None:
        raise ConfigurationError(f"{path('cron')} and every exclude each other")
    times: Interval | Cron
    if every is not None:
        if timezone is not None:
            raise ConfigurationError(f"{path('timezone')} goes with cron, not with every")
        times = Interval(_checked_length(path("every"), every))
    else:
        times = _checked_cron(path("cron"), cron, _checked_zone(path("timezone"), timezone))
    try:
        validate_group(topic if group is None else group)
    except InvalidMessage as error:
        raise ConfigurationError(f"{path('group')}: {error}") from error
    return Schedule(
        times=times,
        group=topic if group is None else group,
        missed=validators.one_of(get_args(Missed))(path("missed"), missed or "once"),
        overlap=validators.one_of(get_args(Overlap))(path("overlap"), overlap or "queue"),
    )


def _checked_length(path: str, every: object) -> int:
    length = validators.parse_duration(every) if isinstance(every, str) else every
    if length is None:
        raise validators.invalid_value(path, "a length of time such as '90s', '15m' or '2h'", every)
    seconds = validators.long_seconds(path, length)
    if seconds < MIN_INTERVAL_SECONDS:
        raise validators.invalid_value(path, f"{MIN_INTERVAL_SECONDS} second or more", every)
    return round(seconds * 1000)


def _checked_zone(path: str, name: object) -> ZoneInfo:
    try:
        if isinstance(name, str):
            return ZoneInfo(name)
    except (LookupError, ValueError, OSError):  # OSError: it is a folder of the database
        pass
    raise validators.invalid_value(path, "the name of a time zone such as 'Europe/Berlin'", name)


def _checked_cron(path: str, expression: object, zone: datetime.tzinfo) -> Cron:
    demand = "a cron expression such as '0 3 * * *'"
    if not isinstance(expression, str):
        raise validators.invalid_value(path, demand, expression)
    library = _library(path)
    try:
        ticks = library.CronSim(expression, _ANY_DAY)
    except library.CronSimError as error:
        raise ConfigurationError(
            f"{validators.invalid_value(path, demand, expression)}: {error}"
        ) from error
    if next(ticks, None) is None:
        raise ConfigurationError(f"{path}: {expression!r} names no day that ever comes")
    return Cron(" ".join(expression.split()), zone)


def _library(path: str = "cron") -> Any:
    try:
        return importlib.import_module("cronsim")
    except ImportError as error:
        raise ConfigurationError(
            f"{path} takes cronsim, which is not installed: pip install 'groupqueue[cron]'"
        ) from error
