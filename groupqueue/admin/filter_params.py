"""Convert between request parameters and the filters for dead letters and halted groups."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Mapping
from dataclasses import asdict
from urllib.parse import urlencode

from django.utils import timezone
from django.utils.dateparse import parse_date
from django.utils.translation import gettext as _

from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.operations.halted_group_search import HaltFilter
from groupqueue.exceptions import InvalidArgument


def parse_dead_letter_filter(params: Mapping[str, str]) -> DeadLetterFilter:
    """Build a filter from form data. Raise InvalidArgument if a date is invalid."""
    if "entry" in params:
        return DeadLetterFilter(entries=params["entry"].split(","))
    values = get_filter_params(params)
    days = {name: _parse_day(values.pop(name)) for name in ("since", "until") if name in values}
    until = days.get("until")
    if until and until.date() == datetime.date.max:  # There is no next day, or later dead letter.
        until = None
    selection = DeadLetterFilter(
        **values,
        since=days.get("since"),
        until=until and until + datetime.timedelta(days=1),
        cutoff=params.get("upto"),
    )
    cutoff = params.get("before", "")
    return selection.before(_parse_cutoff(cutoff)) if cutoff else selection


def get_filter_params(params: Mapping[str, str]) -> dict[str, str]:
    """Return the filter parameters that aren't blank."""
    names = ("topic", "error", "reason", "group", "since", "until")
    return {name: params[name].strip() for name in names if params.get(name, "").strip()}


def encode_halt_filter(selection: HaltFilter) -> str:
    """Encode a filter as a query string for `parse_halt_filter`."""
    return urlencode(
        {name: value for name, value in asdict(selection).items() if value is not None}
    )


def parse_halt_filter(params: Mapping[str, str]) -> HaltFilter:
    """Build a filter for halted groups from form data. A cutoff time is required."""
    return HaltFilter(
        topic=params.get("topic"),
        error=params.get("error"),
        error_kind=params.get("error_kind"),
        origin=params.get("origin"),
        until=_parse_cutoff(params.get("until", "")),
    )


def _parse_cutoff(text: str) -> datetime.datetime:
    with contextlib.suppress(ValueError):
        if timezone.is_aware(cutoff := datetime.datetime.fromisoformat(text)):
            return cutoff
    raise InvalidArgument(
        _("The form's timestamp is missing or invalid. Reload the page and try again.")
    )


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
