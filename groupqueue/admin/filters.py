"""Parse dead letter filters from forms, and describe the filters of bulk jobs."""

from __future__ import annotations

import datetime
from collections.abc import Collection, Mapping

from django.utils import timezone
from django.utils.dateparse import parse_date
from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.core.inspection.details import LetterFilter
from groupqueue.core.operations.bulk_jobs import BulkJob
from groupqueue.core.operations.halted_groups import HaltFilter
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


def describe_job(job: BulkJob) -> str:
    """Describe a bulk job's operation and filter."""
    kinds = {
        "resume": _("Resume halted groups"),
        "redrive": _("Redrive dead letters"),
        "drop": _("Delete dead letters"),
    }
    return f"{kinds[job.kind]}: {_describe_filter(job.wanted) or _('all')}"


def _describe_filter(selection: HaltFilter | LetterFilter) -> str:
    labels = {
        "topic": _("topic"),
        "error_kind": _("error"),
        "error": _("error contains"),
        "reason": _("reason"),
        "group": _("group"),
        "since": _("from"),
        "until": _("before"),
        "entries": _("entry"),
    }
    values = {label: getattr(selection, name, None) for name, label in labels.items()}
    return ", ".join(f"{label} {_format_value(value)}" for label, value in values.items() if value)


def _format_value(value: str | datetime.datetime | Collection[str]) -> str:
    if isinstance(value, datetime.datetime):
        return formatting.timestamp(value).text
    return value if isinstance(value, str) else ", ".join(value)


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
