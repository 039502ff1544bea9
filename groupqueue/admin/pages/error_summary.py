"""The errors page, which summarises failing groups and dead letters by task and error."""

from __future__ import annotations

import datetime
from collections.abc import Iterator, Sequence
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
from groupqueue.admin.consequences import with_effect
from groupqueue.admin.error_redaction import reveals_text, should_redact
from groupqueue.admin.filter_params import encode_halt_filter, get_nonblank
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import (
    HELD,
    LARGEST,
    groups_table,
    rate_field,
    reason_field,
    retry_button,
)
from groupqueue.admin.pages.dead_letter_summary import error_cells, read_summary, summary_table
from groupqueue.admin.pagination import get_start, paginate
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.error_summary import (
    MAX_GROUPS_FOR_PAGES,
    ErrorKind,
    ErrorPage,
    read_error_groups,
    read_errors,
)
from groupqueue.core.inspection.expired_failures import read_expired_failures
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.reports.effects import get_row_start, read_expiring, read_views, warn_about_expired

PAGE_SIZE = 25
GROUPS_PER_PAGE = 50


def get_blocks(context: PageContext) -> list[Block]:
    """Return the errors of failing groups and of dead letters, most frequent first."""
    if context.params.get("kind"):  # The user has followed the link of a count. See make_key().
        return _group_blocks(context)
    queue = context.queue
    labels = {"topic": _("Task or topic"), "error": _("Error contains")}
    hide_text = should_redact(context.queue_name, context.permissions)
    if hide_text:
        del labels["error"]
    params = get_nonblank(context.params, labels.keys())
    selection = HaltFilter(topic=params.get("topic"), error=params.get("error"))
    page = queue.run(
        read_errors(
            queue.shards,
            queue.skipped,
            selection,
            start=get_start(context),
            limit=PAGE_SIZE,
            max_groups=MAX_GROUPS_FOR_PAGES,
            hide_text=hide_text,
            make_key=make_key,
        )
    )
    # "Resume all" mustn't include groups that halt after this page was loaded.
    selection = replace(selection, until=page.until)
    fields = [
        Field(name=name, label=label, value=params.get(name, "")) for name, label in labels.items()
    ]
    blocks: list[Block] = [
        Filter(fields=fields, label=_("Filter"), clear_url=context.url("errors"))
    ]
    summary = read_summary(DeadLetterFilter(topic=selection.topic, error=selection.error), context)
    expiring = read_expiring_groups(page, context)
    if params:
        warning = warn_about_expired(expiring)
        buttons = list(
            _resume_buttons(selection, page.halted, warning, context, is_exact=page.is_exact)
        )
        if buttons:
            blocks.append(Controls(buttons=buttons))
    table = errors_table(page, selection, expiring, context)
    groups = paginate(table, context, "errors", size=PAGE_SIZE, total=page.total)
    dead = summary_table(summary, context)
    expired = list(_expired_tables(selection, context))
    if dead.rows and not groups.rows:
        return [*blocks, dead, *expired, groups]
    return [*blocks, groups, *expired, dead]


def read_expiring_groups(page: ErrorPage, context: PageContext) -> list[GroupView]:
    """Read the halted groups that "Resume all" may warn about, if the user can use that button."""
    can_resume = context.permissions.act_in_bulk
    return read_expiring(context.queue, page) if can_resume else []


def errors_table(
    page: ErrorPage, selection: HaltFilter, expiring: Sequence[GroupView], context: PageContext
) -> Table:
    """Return a row for each kind of error, with buttons that retry or resume its groups."""
    overview = page.overview
    selection = replace(selection, until=page.until)
    if overview.is_complete:
        empty = _("No matching errors.") if overview.groups else _("Nothing is halted or retrying.")
        note = ""
    else:
        empty = _("No matches among the scanned groups.")
        note = _("Scanned %(scanned)s of %(total)s groups with errors.") % {
            "scanned": formatting.format_number(overview.groups_seen),
            "total": formatting.format_number(overview.groups),
        }
    rows = []
    examples = _read_examples(overview.kinds, context)
    for kind, key, halted_groups in zip(overview.kinds, page.keys, page.halted_groups, strict=True):
        buttons = []
        if example := examples.get(kind.group):
            retry = replace(retry_button(example, {"back": "group"}), label=_("Retry one"))
            buttons.append(with_effect(retry, get_row_start(example), context))
        # Resume only the groups that this row counts: those of its kind that match the filter.
        halts = replace(kind.halts, error=selection.error, until=selection.until)
        warning = warn_about_expired(view for view in expiring if view.group in halted_groups)
        is_exact = overview.is_complete
        buttons += _resume_buttons(halts, kind.halted, warning, context, is_exact=is_exact)
        rows.append(_row(kind, key, selection, buttons, context))
    return Table(
        id="errors",
        caption=_("Halted and retrying, most frequent error first"),
        columns=(
            Column(_("Error")),
            Column(_("Task or topic")),
            numeric(_("Halted")),
            numeric(_("Retrying")),
            numeric(_("First seen")),
            numeric(_("Last seen")),
        ),
        rows=rows,
        note=note,
        empty=empty,
    )


def _group_blocks(context: PageContext) -> list[Block]:
    """Return the groups behind one of the summary's counts."""
    queue = context.queue
    is_halted = context.params.get("state") != "retrying"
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
            max_groups=MAX_GROUPS_FOR_PAGES,
            hide_text=should_redact(context.queue_name, context.permissions),
        )
    )
    now = datetime.datetime.now(datetime.UTC)
    listing = HELD if is_halted else LARGEST  # Only for the columns: LARGEST adds none.
    table = groups_table(listing, page.groups, context, now=now, hidden={"back": "group"})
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
    """Return the value of the `kind` parameter, which identifies a kind of error in URLs.

    The digest depends on SECRET_KEY. With a plain hash, a user could test guesses of redacted text.
    """
    return salted_hmac("groupqueue.admin.errors", identity, algorithm="sha256").hexdigest()[:20]


def _row(
    kind: ErrorKind, key: str, selection: HaltFilter, buttons: list[Button], context: PageContext
) -> Row:
    params = {"kind": key}
    if selection.error:
        params["error"] = selection.error
    cells = (
        context.topic_cell(kind.name),
        formatting.count(kind.halted, warn=True, link=context.url("errors", **params)),
        formatting.count(kind.retried, link=context.url("errors", **params, state="retrying")),
        formatting.ago(kind.first_at),
        formatting.ago(kind.last_at),
    )
    header, samples = error_cells(
        kind.origin or kind.error,
        [(sample.error, context.url("group", group=sample.group)) for sample in kind.samples],
    )
    return Row(header, cells, buttons, samples=samples)


def _read_examples(kinds: Sequence[ErrorKind], context: PageContext) -> dict[str, GroupView]:
    """Read the group that each row's "Retry one" applies to, if the user can use that button."""
    names = [kind.group for kind in kinds if kind.group]
    views = read_views(context.queue, names) if context.permissions.act else []
    return {view.group: view for view in views}


def _resume_buttons(
    selection: HaltFilter, halted: int, warning: str, context: PageContext, *, is_exact: bool
) -> Iterator[Button]:
    """Yield the button that resumes the selected groups, if the user can use it."""
    if not halted or not context.permissions.act_in_bulk:
        return
    if context.queue.skipped:
        return  # Bulk actions need all shards.
    is_redacted = should_redact(context.queue_name, context.permissions)
    if is_redacted and reveals_text(selection.error_kind):
        return  # A filter built from redacted error text would not match any groups.
    number = formatting.format_number(halted)
    count = {"count": number if is_exact else _("%s or more") % number}
    yield Button(
        action="resume-many",
        label=_("Resume all %(count)s") % count,
        description=_("Resume all %(count)s matching halted groups") % count,
        confirmation=_(
            "Each group will retry its failed message, and run the later ones if that succeeds."
            " Groups that halted after this page was loaded are not included."
        ),
        warnings=[warning] if warning else [],
        fields=[rate_field(), reason_field()],
        hidden={
            "wanted": encode_halt_filter(selection),
            "count": str(halted) if is_exact else "",
            "back": "jobs",
        },
        is_safe=True,
    )


def _expired_tables(selection: HaltFilter, context: PageContext) -> Iterator[Table]:
    """Yield a table of the messages that failed and then expired, if there are any."""
    queue = context.queue
    flow = read_expired_failures(
        queue.shards, queue.skipped, topic=selection.topic, error=selection.error
    )
    rows = [
        Row(
            header=formatting.long_text(failure.error),
            cells=(
                context.topic_cell(failure.name),
                context.group_cell(failure.group),
                context.message_cell(failure.id, failure.group),
                formatting.ago(failure.expired_at),
            ),
        )
        for failure in queue.run(flow)
    ]
    if rows:
        labels = (_("Last error"), _("Task or topic"), _("Group"), _("Message"))
        yield Table(
            id="expired",
            caption=_("Failed and then expired"),
            columns=(*map(Column, labels), numeric(_("Expired"))),
            rows=rows,
            note=_(
                "Their groups continued without them. This is the latest of each task or topic in"
                " the last hour."
            ),
        )
