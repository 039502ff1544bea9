"""Convert between request parameters and the filters for dead letters and halted groups."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Iterable, Mapping
from dataclasses import asdict
from urllib.parse import urlencode

from django.utils import timezone
from django.utils.dateparse import parse_date
from django.utils.translation import gettext as _

from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.exceptions import InvalidArgument

KIND_PARAMS = ("origin", "error_kind")
"""The parameters by which the Errors page links to one kind of dead letter. They can be blank."""


def parse_dead_letter_filter(params: Mapping[str, str]) -> DeadLetterFilter:
    """Build a filter from form data. Raise InvalidArgument if a date is invalid.

    A bulk action either lists its dead letters in `entry`, or adds a cutoff to the user's filter:
    `upto` (the newest entry ids when the page was loaded) or `before` (a timestamp). See
    `RedriveGuard` for entries that have a cutoff.
    """
    if "entry" in params:
        return DeadLetterFilter(
            entries=params["entry"].split(","),
            topic=params.get("topic") or None,
            group=params.get("group") or None,
            cutoff=params.get("upto"),
        )
    values = get_filter_params(params)
    first_day = values.pop("since", None)
    last_day = values.pop("until", None)
    selection = DeadLetterFilter(
        **values,
        since=_parse_day(first_day) if first_day else None,
        until=_parse_end_of_day(last_day) if last_day else None,
        cutoff=params.get("upto"),
    )
    if before := params.get("before"):
        return selection.before(parse_cutoff(before))
    return selection


def get_filter_params(params: Mapping[str, str]) -> dict[str, str]:
    """Return the parameters of the dead letter filter that are set."""
    typed = get_nonblank(params, ("topic", "error", "reason", "group", "since", "until"))
    return typed | {name: params[name] for name in KIND_PARAMS if name in params}


def get_nonblank(params: Mapping[str, str], names: Iterable[str]) -> dict[str, str]:
    """Return the named parameters that aren't blank, stripped of surrounding whitespace."""
    values = {name: params.get(name, "").strip() for name in names}
    return {name: value for name, value in values.items() if value}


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
        until=parse_cutoff(params.get("until", "")),
    )


def parse_cutoff(text: str) -> datetime.datetime:
    """Parse the time at which a page was loaded."""
    with contextlib.suppress(ValueError):
        cutoff = datetime.datetime.fromisoformat(text)
        if timezone.is_aware(cutoff):
            return cutoff
    raise InvalidArgument(
        _("The form's timestamp is missing or invalid. Reload the page and try again.")
    )


def _parse_end_of_day(text: str) -> datetime.datetime | None:
    """Return the start of the next day, or None (no limit) for the last possible date."""
    start = _parse_day(text)
    if start.date() == datetime.date.max:
        return None
    return start + datetime.timedelta(days=1)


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
