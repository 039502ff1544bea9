"""How do numbers, times and text from outside become readable table cells?

Group ids and errors come from outside. Django's templates escape their HTML. Here characters that
cannot be seen are escaped, such as control characters and marks that turn the reading direction.
"""

from __future__ import annotations

import datetime
from dataclasses import dataclass, replace

from django.utils import timezone
from django.utils.formats import number_format
from django.utils.translation import gettext as _

from groupqueue.core.text import printable, truncate

MOST_ID_CHARACTERS = 48
MOST_ERROR_CHARACTERS = 120

NOTHING = "—"

MINUTE, HOUR, DAY = 60, 3600, 86_400


@dataclass(frozen=True, slots=True)
class Cell:
    """One cell of a table."""

    text: str
    title: str = ""
    """Details, shown on hover."""
    style: str = ""
    """CSS classes of the cell."""
    badge: str = ""
    """CSS classes of a badge around the text; empty for none."""
    link: str = ""


def count(number: int, *, link: str = "", alarming: bool = False) -> Cell:
    """Return a number: a zero in a quiet colour, any other with a warning if it is alarming."""
    if not number:
        return Cell("0", style="number quiet")
    badge = "badge warning" if alarming else ""
    return Cell(grouped(number), style="number", badge=badge, link=link)


def length(seconds: float, *, alarming: bool = False) -> Cell:
    """Return a length of time in two units at most, with the exact seconds as its title."""
    exact = _("%(seconds)s s") % {"seconds": number_format(seconds, 3, force_grouping=True)}
    return Cell(humanised(seconds), exact, "number", "badge warning" if alarming else "")


def since(then: datetime.datetime | None, now: datetime.datetime, *, more: str = "") -> Cell:
    """Return how long ago a moment was, with the moment itself as its title."""
    if then is None:
        return Cell(NOTHING, more, "number quiet")
    title = f"{exact_time(then)} {more}".rstrip()
    return Cell(humanised((now - then).total_seconds()), title, "number")


def clock_time(moment: datetime.datetime) -> Cell:
    """Return a moment to the second, with the milliseconds in its title."""
    return Cell(timezone.localtime(moment).strftime("%Y-%m-%d %H:%M:%S"), exact_time(moment))


def moment(then: datetime.datetime | None) -> Cell:
    """Return a moment that may be unknown."""
    return clock_time(then) if then else Cell(NOTHING, style="quiet")


def ago(then: datetime.datetime | None) -> Cell:
    """Return how long ago a moment was, which may be unknown, by this machine's clock."""
    cell = since(then, timezone.now())
    return replace(cell, text=_("%(time)s ago") % {"time": cell.text}) if then else cell


def identifier(text: str, *, link: str = "") -> Cell:
    """Return an id, shortened, with the whole id as its title."""
    visible = repr(text) if text.isspace() else printable(text)
    return Cell(truncate(visible, MOST_ID_CHARACTERS), visible, "identifier", link=link)


def prose(text: str) -> Cell:
    """Return a reason or an error in one line, shortened, with all of it as its title."""
    full = lines(text)
    return Cell(truncate(" ".join(full.split()), MOST_ERROR_CHARACTERS), full, "long-text")


def lines(text: str) -> str:
    """Return a text of many lines with nothing in it that cannot be seen."""
    return "\n".join(printable(line) for line in text.splitlines())


def plain(text: str) -> Cell:
    """Return a short text; a dash if it is empty."""
    visible = printable(text)
    short = truncate(visible, MOST_ID_CHARACTERS)
    return (
        Cell(short, "" if short == visible else visible) if text else Cell(NOTHING, style="quiet")
    )


def grouped(number: int) -> str:
    """Return a number with the language's thousands separators."""
    return number_format(number, force_grouping=True)


def humanised(seconds: float) -> str:
    """Return a length of time in two units at most: "0.4 s", "3 min 20 s", "4 d 3 h"."""
    seconds = max(0.0, seconds)
    if 0 < seconds < 0.1:
        places = 0 if seconds >= 0.01 else 1
        return _("%(number)s ms") % {"number": number_format(seconds * 1000, places)}
    if seconds < 1:
        return _("%(seconds)s s") % {"seconds": number_format(int(seconds * 10) / 10, 1)}
    if seconds < MINUTE:
        return _("%(seconds)s s") % {"seconds": int(seconds)}
    if seconds < HOUR:
        minutes, rest = divmod(int(seconds), MINUTE)
        return _("%(minutes)d min %(seconds)d s") % {"minutes": minutes, "seconds": rest}
    if seconds < DAY:
        hours, rest = divmod(int(seconds), HOUR)
        return _("%(hours)d h %(minutes)d min") % {"hours": hours, "minutes": rest // MINUTE}
    days, rest = divmod(int(seconds), DAY)
    return _("%(days)d d %(hours)d h") % {"days": days, "hours": rest // HOUR}


def exact_time(moment: datetime.datetime) -> str:
    """Return a moment to the millisecond, in the current time zone."""
    return timezone.localtime(moment).isoformat(sep=" ", timespec="milliseconds")
