"""Accept the naive datetimes of a project that has turned time zone support off."""

from __future__ import annotations

import datetime
from collections.abc import Callable

_uses_time_zones: Callable[[], bool] = lambda: True  # noqa: E731 - replaced by `follow_setting`


def follow_setting(uses_time_zones: Callable[[], bool]) -> None:
    """Provide USE_TZ for the packages that don't depend on Django."""
    global _uses_time_zones  # noqa: PLW0603 - set once, when the app is ready
    _uses_time_zones = uses_time_zones


def to_aware(value: object) -> datetime.datetime | None:
    """Return a datetime as an aware one, or None if it's naive despite USE_TZ, or no datetime."""
    if not isinstance(value, datetime.datetime):
        return None
    if value.tzinfo is not None:
        return value
    if _uses_time_zones():
        return None
    try:
        return value.astimezone()  # Like `timezone.now()`, it's in the process's time zone.
    except (ValueError, OverflowError, OSError):  # Near the year 1 or 9999, the offset is moot.
        return value.replace(tzinfo=datetime.UTC)
