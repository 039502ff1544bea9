"""Which errors keep groups waiting, how many, and how do they all go on?"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from urllib.parse import quote, urlencode

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Button, Column, Row, Table, numeric
from groupqueue.admin.context import Visit
from groupqueue.admin.group_tables import speed_field, why_field
from groupqueue.core.operations.error_summary import ErrorKind


def blocks(visit: Visit) -> list[Block]:
    """Return the kinds of errors, those of most groups first."""
    found = visit.source.errors()
    note = ""
    if not found.is_complete:
        note = _("%(seen)s of %(total)s groups with an error were looked at.") % {
            "seen": formatting.grouped(found.groups_seen),
            "total": formatting.grouped(found.groups),
        }
    table = Table(
        id="errors",
        caption=_("Errors, those of most groups first"),
        columns=(
            Column(_("Error")),
            Column(_("Topic")),
            numeric(_("Halted")),
            numeric(_("Tried again")),
            numeric(_("First seen")),
            numeric(_("Last seen")),
        ),
        rows=[_row(kind, visit) for kind in found.kinds],
        note=note,
        empty=_("No group waits because of an error."),
    )
    return [table]


def _row(kind: ErrorKind, visit: Visit) -> Row:
    cells = (
        formatting.plain(kind.topic),
        formatting.count(kind.halted, alarming=True),
        formatting.count(kind.retried),
        formatting.ago(kind.first_at),
        formatting.ago(kind.last_at),
    )
    link = visit.address("group", group=kind.group)
    return Row(
        replace(formatting.prose(kind.error), link=link), cells, tuple(_buttons(kind, visit))
    )


def _buttons(kind: ErrorKind, visit: Visit) -> Iterator[Button]:
    if visit.rights.act:
        yield Button(
            action="retry",
            label=_("Try one now"),
            description=_("Try group %(group)s now")
            % {"group": formatting.identifier(kind.group).text},
            group=quote(kind.group, safe=""),
            hidden={"back": "group"},
        )
    if visit.rights.act_in_bulk and kind.halted:
        count = {"count": formatting.grouped(kind.halted)}
        yield Button(
            action="resume-many",
            label=_("Resume all %(count)s") % count,
            description=_("Resume all %(count)s groups that are halted with this error") % count,
            question=_(
                "Workers resume %(count)s groups, one after the other. Each message that was given"
                " up gets a new set of attempts. You may close this page."
            )
            % count,
            fields=[speed_field(), why_field()],
            hidden={
                "wanted": urlencode({"topic": kind.topic, "error_kind": kind.error}),
                "back": "jobs",
            },
            is_harmless=True,
        )
