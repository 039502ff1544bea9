"""Cron and interval schedules for periodic handlers and tasks."""

from __future__ import annotations

import datetime
import importlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, get_args
from zoneinfo import ZoneInfo

from groupqueue.core import validators
from groupqueue.core.generated_groups import reject_generated
from groupqueue.core.message_validation import priority_to_tier, validate_group
from groupqueue.core.messages import Outgoing
from groupqueue.exceptions import ConfigurationError, InvalidMessage

Missed = Literal["once", "skip"]
Overlap = Literal["queue", "skip"]
ScheduleState = Literal["active", "overdue", "halted", "paused", "unavailable"]

SCHEDULE_OPTIONS = ("cron", "every", "timezone", "missed", "overlap")
MIN_INTERVAL_SECONDS = 1
"""The shortest allowed interval, because tick payloads have a resolution of one second."""
_REFERENCE_DATE = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
validate_overlap = validators.one_of(get_args(Overlap))


@dataclass(frozen=True, slots=True)
class Interval:
    """A schedule with ticks at fixed intervals, counted from the Unix epoch."""

    length_ms: int

    @property
    def zone(self) -> datetime.tzinfo:
        """The time zone of the timestamp in the tick payload."""
        return datetime.UTC

    def __str__(self) -> str:
        return f"every {validators.format_duration(self.length_ms / 1000)}"

    def latest(self, now: datetime.datetime) -> datetime.datetime | None:
        """Return the last tick at or before `now`."""
        return _EPOCH + (now - _EPOCH) // self._length * self._length

    def following(self, now: datetime.datetime) -> datetime.datetime | None:
        """Return the first tick after `now`."""
        return _EPOCH + ((now - _EPOCH) // self._length + 1) * self._length

    @property
    def _length(self) -> datetime.timedelta:
        return datetime.timedelta(milliseconds=self.length_ms)


@dataclass(frozen=True, slots=True)
class Cron:
    """A schedule defined by a cron expression in a time zone.

    Daylight saving time is handled as in Debian's cron. If the clocks go forward past a fixed time
    such as 02:30, the tick occurs right after the change. If the clocks go back and repeat that
    time, the tick only occurs the first time.
    """

    expression: str
    zone: datetime.tzinfo

    def __str__(self) -> str:
        return f"{self.expression} {self.zone}"

    def latest(self, now: datetime.datetime) -> datetime.datetime | None:
        """Return the last tick at or before `now`, or None if there is none."""
        latest = None
        # During a repeated DST hour, cronsim iterates from the first occurrence.
        for tick in self._ticks(now):
            if tick > now:
                break
            latest = tick
        # The extra microsecond makes the reverse search include the current second.
        return latest or next(self._ticks(now.replace(microsecond=1), reverse=True), None)

    def following(self, now: datetime.datetime) -> datetime.datetime | None:
        """Return the first tick after `now`, or None if there is none."""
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
        for tick in _import_cronsim().CronSim(self.expression, start, reverse=reverse):
            yield self._first_occurrence(tick) if is_fixed_time else tick.astimezone(datetime.UTC)

    def _first_occurrence(self, wall_time: datetime.datetime) -> datetime.datetime:
        """Return the moment when the time zone's clocks first reach or pass a naive datetime."""
        while True:
            instant = wall_time.replace(tzinfo=self.zone, fold=0).astimezone(datetime.UTC)
            if instant.astimezone(self.zone).replace(tzinfo=None) == wall_time:
                return instant
            wall_time = wall_time.replace(second=0) + datetime.timedelta(minutes=1)


_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """When periodic messages are published, and where."""

    topic: str
    """Identifies the schedule. For a task, this is its dotted path."""
    queue: str
    times: Interval | Cron
    group: str
    missed: Missed
    """Whether to publish a catch-up message for ticks missed while no worker was running."""
    overlap: Overlap | None
    """What happens to a tick while the previous one is unfinished; None for the queue's OVERLAP."""
    priority: int | None = None
    """The messages' tier, or None for the queue's DEFAULT_PRIORITY."""
    message: Outgoing | None = field(default=None, compare=False)
    """For a task, the message that each tick publishes."""
    result_ms: int = 0
    """For a task, how long to keep the record of a waiting tick."""


def tick_payload(tick: datetime.datetime) -> dict[str, str]:
    """Return the payload of a periodic message, which contains its scheduled time."""
    return {"tick": tick.isoformat(timespec="seconds")}


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleStatus:
    """The status of a schedule.

    Attributes:
        topic: The handler's topic, or the task's dotted path.
        group: The group that its messages are published to.
        times: The schedule, such as "0 3 * * * Europe/Berlin" or "every 15m".
        missed: The `missed` option.
        overlap: The `overlap` option, or else the queue's OVERLAP.
        next_at: Time of the next tick, or None if the cron expression has no future matches.
        last_at: Time of the last tick, or None if there hasn't been one.
        became: The outcome of the last tick, or an empty string before the first tick. It is
            "published" unless the tick was skipped for one of these reasons: "new" (the tick
            predates the schedule), "paused" (the topic was paused), "late" (the tick was missed),
            "running" (the previous message hadn't finished) or "full" (the group was full).
        state: "active", "overdue" (no worker has published a tick that is due), "halted", "paused"
            or "unavailable". Nothing runs while the group is halted or paused, even though ticks
            may be published, or while the topic is paused.
        backlog: Number of messages in the group, or None if its shard is unavailable.
        due_at: Time of the first tick that workers haven't processed, or None if none of them has
            loaded this version of the schedule.
        oldest_at: When the group's first message was published, if it has one.
        last_id: Id of the last message that a tick or an operator published, if any.
    """

    topic: str
    group: str
    times: str
    missed: Missed
    overlap: Overlap
    next_at: datetime.datetime | None
    last_at: datetime.datetime | None
    became: str
    state: ScheduleState = "active"
    backlog: int | None = field(default=None, compare=False)
    due_at: datetime.datetime | None = field(default=None, compare=False)
    oldest_at: datetime.datetime | None = field(default=None, compare=False)
    last_id: str = field(default="", compare=False)


def build_schedule(
    topic: str,
    queue: str,
    options: Mapping[str, Any],
    describe: Callable[[str], str],
    get_default_zone: Callable[[], str],
) -> Schedule | None:
    """Build a schedule from SCHEDULE_OPTIONS, `group` and `priority`, or return None if unset.

    Raises:
        ConfigurationError: If an option is invalid. `describe` gives its name in the message.
    """
    cron, every, zone, missed, overlap = map(options.get, SCHEDULE_OPTIONS)
    if cron is None and every is None:
        for name in (*SCHEDULE_OPTIONS, "group", "priority"):
            if options.get(name) is not None:
                raise ConfigurationError(f"{describe(name)} requires the cron or every option")
        return None
    if cron is not None and every is not None:
        raise ConfigurationError(f"{describe('cron')} and 'every' are mutually exclusive")
    times: Interval | Cron
    if every is not None:
        if zone is not None:
            raise ConfigurationError(f"{describe('timezone')} applies to 'cron', not to 'every'")
        times = Interval(_validate_interval(describe("every"), every))
    else:
        zone = get_default_zone() if zone is None else zone
        times = _validate_cron(
            describe("cron"), cron, _validate_timezone(describe("timezone"), zone)
        )

    def validate(name: str, check: Callable[[Any], Any], default: Any) -> Any:
        value = default if options.get(name) is None else options[name]
        try:
            return None if value is None else check(value)
        except InvalidMessage as error:
            raise ConfigurationError(f"{describe(name)}: {error}") from error

    validate("group", reject_generated, None)
    return Schedule(
        topic=topic,
        queue=queue,
        times=times,
        group=validate("group", validate_group, topic),
        missed=validators.one_of(get_args(Missed))(describe("missed"), missed or "once"),
        overlap=validate_overlap(describe("overlap"), overlap) if overlap else None,
        priority=validate("priority", priority_to_tier, None),
    )


def _validate_interval(path: str, every: object) -> int:
    seconds = validators.long_seconds(path, every)
    if seconds < MIN_INTERVAL_SECONDS:
        raise validators.invalid_value(path, f"at least {MIN_INTERVAL_SECONDS} second", every)
    return round(seconds * 1000)


def _validate_timezone(path: str, name: object) -> ZoneInfo:
    try:
        if isinstance(name, str):
            return ZoneInfo(name)
    except (LookupError, ValueError, OSError):  # OSError: a directory such as "Europe".
        pass
    raise validators.invalid_value(path, "the name of a time zone such as 'Europe/Berlin'", name)


def _validate_cron(path: str, expression: object, zone: datetime.tzinfo) -> Cron:
    expected = "a cron expression such as '0 3 * * *'"
    if not isinstance(expression, str):
        raise validators.invalid_value(path, expected, expression)
    cronsim = _import_cronsim(path)
    try:
        ticks = cronsim.CronSim(expression, _REFERENCE_DATE)
    except cronsim.CronSimError as error:
        raise ConfigurationError(
            f"{validators.invalid_value(path, expected, expression)}: {error}"
        ) from error
    if next(ticks, None) is None:
        raise ConfigurationError(f"{path}: {expression!r} never matches any date")
    return Cron(" ".join(expression.split()), zone)


def _import_cronsim(path: str = "cron") -> Any:
    try:
        return importlib.import_module("cronsim")
    except ImportError as error:
        raise ConfigurationError(
            f'{path} requires cronsim, which is not installed: pip install "groupqueue[cron]"'
        ) from error
