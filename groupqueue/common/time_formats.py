"""Format durations and timestamps for the admin and the command line."""

from __future__ import annotations

import datetime

from django.utils import timezone
from django.utils.formats import number_format
from django.utils.translation import gettext, gettext_noop


def format_duration(seconds: float, *, localize: bool = False, milliseconds: bool = False) -> str:
    """Format a duration with at most two units, such as "0.4 s", "3 min 20 s" or "4 d 3 h".

    Args:
        seconds: The duration. Negative values are treated as zero.
        localize: Whether to use the active language for units and number formats.
        milliseconds: Whether to show durations below 0.1 seconds in milliseconds.
    """

    def render(template: str, *, places: int = 0, **values: float) -> str:
        numbers = {
            name: _format_number(value, places, localize=localize) for name, value in values.items()
        }
        return (gettext(template) if localize else template) % numbers

    if milliseconds and 0 < seconds < 0.1:
        places = 1 if seconds < 0.01 else 0
        return render(gettext_noop("%(number)s ms"), number=seconds * 1000, places=places)
    if seconds < 1:
        return render(gettext_noop("%(seconds)s s"), seconds=max(0.0, seconds), places=1)
    minutes, seconds = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return render(gettext_noop("%(days)s d %(hours)s h"), days=days, hours=hours)
    if hours:
        return render(gettext_noop("%(hours)s h %(minutes)s min"), hours=hours, minutes=minutes)
    if minutes:
        return render(
            gettext_noop("%(minutes)s min %(seconds)s s"), minutes=minutes, seconds=seconds
        )
    return render(gettext_noop("%(seconds)s s"), seconds=seconds)


def format_time(value: datetime.datetime | None) -> str:
    """Format a timestamp in the current time zone, to the second, with the zone's name.

    Return an empty string for None.
    """
    return "" if value is None else f"{timezone.localtime(value):%Y-%m-%d %H:%M:%S %Z}"


def format_exact_time(value: datetime.datetime) -> str:
    """Format a timestamp in the current time zone, with milliseconds and the UTC offset."""
    return timezone.localtime(value).isoformat(sep=" ", timespec="milliseconds")


def _format_number(value: float, places: int, *, localize: bool) -> str:
    value = int(value * 10**places) / 10**places  # Rounding could reach the next unit.
    return number_format(value, places, force_grouping=True) if localize else f"{value:,.{places}f}"
