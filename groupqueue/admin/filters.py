"""Which dead letters does a form select, and what does a job say of its selection?"""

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


def letter_filter(asked: Mapping[str, str]) -> LetterFilter:
    """Return the filter that a form asks for; raise InvalidArgument for a day that is none."""
    if "entry" in asked:
        return LetterFilter(entries=[asked["entry"]])
    texts = choices(asked)
    days = {name: _day(texts.pop(name)) for name in ("since", "until") if name in texts}
    until = days.get("until")
    wanted = LetterFilter(
        **texts,
        since=days.get("since"),
        until=until and until + datetime.timedelta(days=1),
        upto=asked.get("upto"),
    )
    seen_until = asked.get("before", "")
    return wanted.before(datetime.datetime.fromisoformat(seen_until)) if seen_until else wanted


def choices(asked: Mapping[str, str]) -> dict[str, str]:
    """Return the fields of the form that say anything."""
    names = ("topic", "error", "reason", "group", "since", "until")
    return {name: asked[name].strip() for name in names if asked.get(name, "").strip()}


def job_name(job: BulkJob) -> str:
    """Return what a job does, and with which groups or dead letters."""
    kinds = {
        "resume": _("Resume halted groups"),
        "redrive": _("Put dead letters back"),
        "drop": _("Throw dead letters away"),
    }
    return f"{kinds[job.kind]}: {_said(job.wanted) or _('all')}"


def _said(wanted: HaltFilter | LetterFilter) -> str:
    labels = {
        "topic": _("topic"),
        "error_kind": _("error"),
        "error": _("part of the error"),
        "reason": _("reason"),
        "group": _("group"),
        "since": _("from"),
        "until": _("before"),
        "entries": _("entry"),
    }
    said = {label: getattr(wanted, name, None) for name, label in labels.items()}
    return ", ".join(f"{label} {_text(value)}" for label, value in said.items() if value)


def _text(value: str | datetime.datetime | Collection[str]) -> str:
    if isinstance(value, datetime.datetime):
        return formatting.clock_time(value).text
    return value if isinstance(value, str) else ", ".join(value)


def _day(text: str) -> datetime.datetime:
    """Return the first moment of a day, in the current time zone."""
    try:
        day = parse_date(text)
    except ValueError:
        day = None
    if day is None:
        raise InvalidArgument(_("%(text)s is no day such as 2026-01-31.") % {"text": text})
    return timezone.make_aware(datetime.datetime.combine(day, datetime.time.min))
