"""The errors page, which summarises failing groups by topic and error."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from urllib.parse import quote, urlencode

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Button, Column, Row, Table, numeric
from groupqueue.admin.context import PageContext
from groupqueue.admin.group_tables import rate_field, reason_field
from groupqueue.core.operations.error_summary import ErrorKind


def get_blocks(context: PageContext) -> list[Block]:
    """Return a table of errors, ordered by the number of groups affected."""
    overview = context.queue.errors()
    note = ""
    if not overview.is_complete:
        note = _("Scanned %(scanned)s of %(total)s groups with errors.") % {
            "scanned": formatting.format_number(overview.groups_seen),
            "total": formatting.format_number(overview.groups),
        }
    table = Table(
        id="errors",
        caption=_("Errors, most frequent first"),
        columns=(
            Column(_("Error")),
            Column(_("Topic")),
            numeric(_("Halted")),
            numeric(_("Retrying")),
            numeric(_("First seen")),
            numeric(_("Last seen")),
        ),
        rows=[_row(kind, context) for kind in overview.kinds],
        note=note,
        empty=_("No groups have errors."),
    )
    return [table]


def _row(kind: ErrorKind, context: PageContext) -> Row:
    cells = (
        formatting.plain(kind.name),
        formatting.count(kind.halted, warn=True),
        formatting.count(kind.retried),
        formatting.ago(kind.first_at),
        formatting.ago(kind.last_at),
    )
    link = context.url("group", group=kind.group)
    return Row(
        replace(formatting.long_text(kind.error), link=link), cells, tuple(_buttons(kind, context))
    )


def _buttons(kind: ErrorKind, context: PageContext) -> Iterator[Button]:
    if context.permissions.act:
        yield Button(
            action="retry",
            label=_("Retry one"),
            description=_("Retry group %(group)s now")
            % {"group": formatting.identifier(kind.group).text},
            group=quote(kind.group, safe=""),
            hidden={"back": "group"},
        )
    if context.permissions.act_in_bulk and kind.halted:
        count = {"count": formatting.format_number(kind.halted)}
        yield Button(
            action="resume-many",
            label=_("Resume all %(count)s") % count,
            description=_("Resume all %(count)s groups that are halted with this error") % count,
            confirmation=_(
                "Workers will resume %(count)s groups and reset the attempts of their failed"
                " messages. You can close this page while the job runs."
            )
            % count,
            fields=[rate_field(), reason_field()],
            hidden={
                "wanted": urlencode({"topic": kind.name, "error_kind": kind.error}),
                "back": "jobs",
            },
            is_safe=True,
        )
