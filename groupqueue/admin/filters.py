"""Parse dead letter filters from form data."""

from __future__ import annotations

import datetime
from collections.abc import Mapping

from django.utils import timezone
from django.utils.dateparse import parse_date
from django.utils.translation import gettext as _

from groupqueue.core.inspection.details import LetterFilter
from groupqueue.exceptions import InvalidArgument


def parse_dead_letter_filter(params: Mapping[str, str]) -> LetterFilter:
    """Build a filter from form data. Raise InvalidArgument if a date is invalid."""
    if "entry" in params:
        return LetterFilter(entries=[params["entry"]])
    values = get_filter_params(params)
    days = {name: _parse_day(values.pop(name)) for name in ("since", "until") if name in values}
    until = days.get("until")
    selection = LetterFilter(
        **values,
        since=days.get("since"),
        until=until and until + datetime.timedelta(days=1),
        upto=params.get("upto"),
    )
    cutoff = params.get("before", "")
    return selection.before(datetime.datetime.fromisoformat(cutoff)) if cutoff else selection


def get_filter_params(params: Mapping[str, str]) -> dict[str, str]:
    """Return the filter parameters that aren't blank."""
    names = ("topic", "error", "reason", "group", "since", "until")
    return {name: params[name].strip() for name in names if params.get(name, "").strip()}


def _parse_day(text: str) -> datetime.datetime:
    """Return the start of the given day in the current time zone."""
    try:
        day = parse_date(text)
    except ValueError:
        day = None
    if day is None:
        message = _("The date must be in YYYY-MM-DD format, got %(text)s.")
        raise InvalidArgument(message % {"text": text})
    return timezone.make_aware(datetime.datetime.combine(day, datetime.time.min))
