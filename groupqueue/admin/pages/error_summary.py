"""The errors page, which summarises failing groups by topic and error, and lists them."""

from __future__ import annotations

import datetime
from collections.abc import Iterator
from dataclasses import replace

from django.utils.crypto import salted_hmac
from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import (
    Block,
    Button,
    Column,
    Controls,
    Field,
    Filter,
    Row,
    Table,
    numeric,
)
from groupqueue.admin.error_redaction import should_redact
from groupqueue.admin.filter_params import encode_halt_filter
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import (
    HELD,
    LARGEST,
    groups_table,
    rate_field,
    reason_field,
    retry_button,
)
from groupqueue.admin.pagination import get_start, paginate
from groupqueue.admin.request_state import PageContext
from groupqueue.core.operations.error_summary import (
    ErrorKind,
    ErrorPage,
    read_error_groups,
    read_errors,
)
from groupqueue.core.operations.halted_group_search import HaltFilter

PAGE_SIZE = 25
GROUPS_PER_PAGE = 50
MAX_CALLS = 5


def get_blocks(context: PageContext) -> list[Block]:
    """Return a table of errors, ordered by the number of groups affected."""
    if context.params.get("kind"):
        return _group_blocks(context)
    queue, start = context.queue, get_start(context)
    labels = {"topic": _("Topic"), "error": _("Error contains")}
    if should_redact(context.queue_name, context.permissions):
        del labels["error"]
    params = {name: value for name in labels if (value := context.params.get(name, "").strip())}
    selection = HaltFilter(topic=params.get("topic"), error=params.get("error"))
    page = queue.run(
        read_errors(
            queue.shards,
            queue.skipped,
            selection,
            start=start,
            limit=PAGE_SIZE,
            max_calls=MAX_CALLS,
            make_key=make_key,
        )
    )
    selection = replace(selection, until=page.until)
    fields = [
        Field(name=name, label=label, value=params.get(name, "")) for name, label in labels.items()
    ]
    blocks: list[Block] = [
        Filter(fields=fields, label=_("Filter"), clear_url=context.url("errors"))
    ]
    if params and (
        buttons := list(_resume_buttons(selection, page.halted, context, is_exact=page.is_exact))
    ):
        blocks.append(Controls(buttons=buttons))
    table = errors_table(page, selection, context)
    return [*blocks, paginate(table, context, "errors", size=PAGE_SIZE, total=page.total)]


def errors_table(page: ErrorPage, selection: HaltFilter, context: PageContext) -> Table:
    """Return a row for each kind of error, with buttons that retry or resume its groups."""
    overview, selection = page.overview, replace(selection, until=page.until)
    note, empty = "", _("No matching errors.") if overview.groups else _("No groups have errors.")
    if not overview.is_complete:
        empty = _("No matches among the scanned groups.")
        note = _("Scanned %(scanned)s of %(total)s groups with errors.") % {
            "scanned": formatting.format_number(overview.groups_seen),
            "total": formatting.format_number(overview.groups),
        }
    return Table(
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
        rows=[
            _row(kind, key, selection, context, is_exact=overview.is_complete)
            for kind, key in zip(overview.kinds, page.keys, strict=True)
        ],
        note=note,
        empty=empty,
    )


def _group_blocks(context: PageContext) -> list[Block]:
    """Return the groups behind one of the summary's counts."""
    queue, is_halted = context.queue, context.params.get("state") != "retrying"
    page = queue.run(
        read_error_groups(
            queue.shards,
            queue.skipped,
            context.params["kind"],
            make_key=make_key,
            error=context.params.get("error", "").strip(),
            is_halted=is_halted,
            start=get_start(context),
            limit=GROUPS_PER_PAGE,
            max_calls=MAX_CALLS,
        )
    )
    now = datetime.datetime.now(datetime.UTC)
    table = groups_table(
        HELD if is_halted else LARGEST, page.groups, context, now=now, hidden={"back": "group"}
    )
    note = _("Total groups: %s.") if page.is_complete else _("Groups found by a partial scan: %s.")
    table = replace(
        table,
        id="error-groups",
        caption=_("Groups halted by this error") if is_halted else _("Groups retrying this error"),
        note=note % formatting.format_number(page.total),
        empty=_("No matching groups."),
    )
    back = Cell(_("Back to the errors"), link=context.url("errors"))
    return [
        Controls(buttons=(), links=[back]),
        paginate(table, context, "errors", size=GROUPS_PER_PAGE, total=page.total),
    ]


def make_key(identity: bytes) -> str:
    """Return a digest for URLs. It is keyed, so it can't be used to guess a redacted error."""
    return salted_hmac("groupqueue.admin.errors", identity, algorithm="sha256").hexdigest()[:20]


def _row(
    kind: ErrorKind, key: str, selection: HaltFilter, context: PageContext, *, is_exact: bool
) -> Row:
    params = {"kind": key, "error": selection.error} if selection.error else {"kind": key}
    cells = (
        context.topic_cell(kind.name),
        formatting.count(kind.halted, warn=True, link=context.url("errors", **params)),
        formatting.count(kind.retried, link=context.url("errors", **params, state="retrying")),
        formatting.ago(kind.first_at),
        formatting.ago(kind.last_at),
    )
    link = context.url("group", group=kind.group)
    samples = [
        replace(formatting.long_text(sample.error), link=context.url("group", group=sample.group))
        for sample in kind.samples
        if kind.origin or sample.error != kind.error
    ]
    # Remove duplicates, because different errors can have the same text after redaction.
    samples = list({sample.text: sample for sample in samples}.values())
    selection = replace(kind.halts, error=selection.error, until=selection.until)
    buttons = (
        *_retry_buttons(kind, context),
        *_resume_buttons(selection, kind.halted, context, is_exact=is_exact),
    )
    return Row(
        replace(formatting.long_text(kind.origin or kind.error), link=link),
        cells,
        buttons,
        samples=samples,
    )


def _retry_buttons(kind: ErrorKind, context: PageContext) -> Iterator[Button]:
    if context.permissions.act:
        yield replace(retry_button(kind.group, {"back": "group"}), label=_("Retry one"))


def _resume_buttons(
    selection: HaltFilter, halted: int, context: PageContext, *, is_exact: bool
) -> Iterator[Button]:
    if not (context.permissions.act_in_bulk and halted) or context.queue.skipped:
        return
    if selection.error_kind and should_redact(context.queue_name, context.permissions):
        return  # A filter built from redacted error text would not match any groups.
    number = formatting.format_number(halted)
    count = {"count": number if is_exact else _("%s or more") % number}
    yield Button(
        action="resume-many",
        label=_("Resume all %(count)s") % count,
        description=_("Resume all %(count)s matching halted groups") % count,
        confirmation=_(
            "Workers will resume %(count)s groups and reset the attempt counts of their failed"
            " messages. Groups that halted after this page was loaded are not included. You can"
            " close this page while the job runs."
        )
        % count,
        fields=[rate_field(), reason_field()],
        hidden={
            "wanted": encode_halt_filter(selection),
            "count": str(halted) if is_exact else "",
            "back": "jobs",
        },
        is_safe=True,
    )
