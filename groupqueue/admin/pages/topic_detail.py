"""The page of one topic or task."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from urllib.parse import quote

from django.utils.formats import number_format
from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import (
    Block,
    Button,
    Column,
    Controls,
    DefinitionList,
    Notice,
    Row,
    Table,
    numeric,
)
from groupqueue.admin.consequences import get_call_formatter
from groupqueue.admin.error_redaction import should_redact
from groupqueue.admin.formatting import Cell
from groupqueue.admin.graphs import topic_graph
from groupqueue.admin.group_tables import rate_field, reason_field
from groupqueue.admin.pages.dead_letters import dead_letters_table
from groupqueue.admin.pages.error_summary import errors_table, make_key, read_expiring_groups
from groupqueue.admin.pages.related_messages import status_cell
from groupqueue.admin.pages.runs import run_blocks
from groupqueue.admin.pages.task_options import limit_notices, option_blocks, read_limits
from groupqueue.admin.pages.workers import call_blocks
from groupqueue.admin.payload_display import call_cell
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.error_summary import MAX_GROUPS_FOR_PAGES
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.reports.declared_tasks import find_task_queue
from groupqueue.reports.effects import describe_released
from groupqueue.reports.older_workers import describe_older_workers
from groupqueue.reports.outbox_rows import describe_unsent
from groupqueue.reports.topic_details import (
    PERIODS,
    TopicDetails,
    describe_topic,
    describe_unfinished,
    read_topic,
)

MAX_CALLS = 5
MAX_DEAD_LETTERS = 5
MAX_RUNNING_CALLS = 20


def get_blocks(context: PageContext) -> list[Block]:
    """Return a topic's state, actions, activity, errors, runs, messages and dead letters."""
    name = context.params["topic"]
    queue = context.queue
    details = queue.run(
        read_topic(
            queue,
            name,
            max_calls=MAX_CALLS,
            max_running=MAX_RUNNING_CALLS,
            max_groups=MAX_GROUPS_FOR_PAGES,
            hide_text=should_redact(context.queue_name, context.permissions),
            make_key=make_key,
        )
    )
    title = _("Task %s") if details.is_task else _("Topic %s")
    context.titles.append(title % context.topic_cell(name).text)
    limits = read_limits(details, context)
    blocks: list[Block] = [Notice(text=text) for text in describe_topic(details)]
    blocks += _queue_notices(name, context)
    if not details.snapshot.stopped_since:
        blocks += limit_notices(limits)
    blocks.append(
        DefinitionList(id="summary", caption=_("Summary"), rows=_summary(details, context))
    )
    if context.permissions.act_in_bulk and not queue.skipped:
        buttons = [*_buttons(details), _cancel_button(details, context)]
        blocks.append(Controls(buttons=buttons))
    blocks += option_blocks(details, limits, context)
    has_activity = any(statistics.strip() for statistics in details.minutes.values())
    if has_activity:
        blocks += (_periods_table(details), topic_graph(context, details))
    expiring = read_expiring_groups(details.errors, context)
    errors = errors_table(details.errors, HaltFilter(topic=name), expiring, context)
    if details.errors.total > len(errors.rows) or not details.errors.overview.is_complete:
        link = Cell(_("More errors"), link=context.url("errors", topic=name))
        errors = replace(errors, next_link=link)
    blocks.append(errors)
    if details.reports:
        blocks += call_blocks(details.reports, details.snapshot, context, MAX_RUNNING_CALLS)
    blocks += run_blocks(context, name)
    blocks += (_waiting_table(details, context), _dead_letters_table(details, context))
    return [block for block in blocks if not _is_empty_panel(block)]


def _queue_notices(name: str, context: PageContext) -> Iterator[Notice]:
    """Point to a task's queue, because the buttons of this page don't affect its calls there."""
    queue = find_task_queue(name)
    if queue and queue != context.queue_name:
        text = _("New calls of %(task)s normally go to queue %(queue)s.")
        url = context.for_queue(queue).url("topic", topic=name)
        link = Cell(_("Open queue “%s”") % queue, link=url)
        yield Notice(text=text % {"task": name, "queue": queue}, links=[link])


def _is_empty_panel(block: Block) -> bool:
    # A note or a link says that the table may be incomplete, which is worth showing.
    return isinstance(block, Table) and not (block.rows or block.note or block.next_link)


def _summary(details: TopicDetails, context: PageContext) -> list[tuple[str, Cell]]:
    errors = details.errors
    dead = details.dead_letters

    def count(number: int, page: str, *, is_exact: bool, warn: bool = False) -> Cell:
        cell = formatting.count(number, link=context.url(page, topic=details.name), warn=warn)
        return cell if is_exact else replace(cell, text=f"{cell.text}+")

    is_exact = errors.overview.is_complete
    reported = sum(report.call_count or 0 for _worker, report in details.reports)
    # The workers' reports lack the calls that have started since their last heartbeats.
    running = max(reported, sum(item.status == "running" for item in details.unfinished.oldest))
    delayed = formatting.count(details.unfinished.delayed)
    if not details.unfinished.is_delayed_exact:
        delayed = replace(delayed, text=f"{delayed.text}+")
    return [
        (_("Backlog (estimate)"), formatting.count(details.unfinished.backlog.total())),
        (_("Delayed"), delayed),
        (_("Running calls"), formatting.count(running, link="#calls" if reported else "#waiting")),
        (_("Retrying groups"), count(errors.retried, "errors", is_exact=is_exact)),
        (_("Halted groups"), count(errors.halted, "errors", is_exact=is_exact, warn=True)),
        (_("Dead letters"), count(len(dead.letters), "dead", is_exact=not dead.cursor)),
    ]


def _periods_table(details: TopicDetails) -> Table:
    labels = {"hour": _("Last hour"), "day": _("Last 24 hours")}
    headings = (
        _("Succeeded"),
        _("Succeeded/min"),
        _("Declined"),
        _("Failed"),
        _("Failure rate"),
        _("Median"),
        _("p95"),
    )
    rows = []
    for period, minutes in PERIODS.items():
        summary = details.summarize(minutes)
        if not summary:
            continue
        cells = (
            formatting.count(summary.handled),
            Cell(number_format(summary.per_minute, 1, force_grouping=True), style="number"),
            formatting.count(summary.declined),
            formatting.count(summary.failed, warn=True),
            Cell(f"{number_format(100 * summary.failure_ratio, 1)}%", style="number"),
            formatting.optional_duration(summary.median_seconds),
            formatting.optional_duration(summary.p95_seconds),
        )
        rows.append(Row(Cell(labels[period]), cells))
    columns = (Column(_("Period")), *map(numeric, headings))
    return Table(id="periods", caption=_("Attempts and durations"), columns=columns, rows=rows)


def _waiting_table(details: TopicDetails, context: PageContext) -> Table:
    rows = []
    for _source, group, message, status in details.unfinished.oldest:
        message_id = context.message_cell(message.id, group)
        cells = (
            status_cell(status),
            context.group_cell(group, message.id),
            message_id,
            formatting.timestamp(message.published_at),
        )
        rows.append(Row(call_cell(message, context, link=message_id.link), cells))
    labels = (_("Call"), _("Status"), _("Group"), _("Message"), _("Published"))
    note = ""
    if not details.unfinished.lists_all:
        note = _("There may be more: only part of the queue was read.")
    return Table(
        id="waiting",
        caption=_("Waiting and running, oldest first"),
        columns=list(map(Column, labels)),
        rows=rows,
        note=note,
        empty=_("No messages were found."),
    )


def _dead_letters_table(details: TopicDetails, context: PageContext) -> Table:
    scan = details.dead_letters
    table = dead_letters_table(scan.letters[:MAX_DEAD_LETTERS], context)
    if scan.cursor:
        note = _("Scanned the newest %(scanned)s of %(total)s dead letters.") % {
            "scanned": formatting.format_number(scan.scanned),
            "total": formatting.format_number(scan.total),
        }
        table = replace(table, note=note, empty=_("No matches among the scanned dead letters."))
    link = Cell(_("All of its dead letters"), link=context.url("dead", topic=details.name))
    return replace(table, next_link=link) if scan.letters or scan.cursor else table


def _cancel_button(details: TopicDetails, context: PageContext) -> Button:
    topic = details.name
    warning = _(
        "A worker will delete them, including the retrying and halted ones, but not those that"
        " are running. Later messages in their groups will run without them."
    )
    released = describe_released(context.queue, topic, details.errors, get_call_formatter(context))
    unsent = describe_unsent(context.queue_name, topic)
    warnings = list(filter(None, (released, unsent)))
    choices = []
    if not _is_paused(details):
        warnings.append(_("Pause first, or calls can start before the worker has cancelled them."))
        choices = [("pause", _("Pause and cancel")), ("", _("Cancel without pausing"))]
    return Button(
        action="cancel-topic",
        label=_("Cancel waiting messages"),
        description=_("Cancel all waiting messages of %s") % formatting.plain(topic).text,
        confirmation=f"{describe_unfinished(details.unfinished)} {warning}",
        warnings=warnings,
        choices=choices,
        fields=[rate_field(), reason_field()],
        hidden={
            "topic": quote(topic, safe=""),
            "before": details.errors.until.isoformat(),
            "back": "jobs",
        },
    )


def _is_paused(details: TopicDetails) -> bool:
    return any(pause.topic == details.name for pause in details.pauses)


def _buttons(details: TopicDetails) -> Iterator[Button]:
    hidden = {"topic": quote(details.name, safe=""), "back": "topic"}
    name = formatting.plain(details.name).text
    if _is_paused(details):
        label = _("Resume task") if details.is_task else _("Resume topic")
        yield Button(
            action="resume-topic",
            label=label,
            description=f"{label} {name}",
            hidden=hidden,
        )
        return
    label = _("Pause task") if details.is_task else _("Pause topic")
    confirmation = _(
        "Its calls and the rest of their groups will wait, without using attempts, until you"
        " resume it. Its schedule is suspended too. Running calls are not interrupted."
    )
    yield Button(
        action="pause-topic",
        label=label,
        description=f"{label} {name}",
        confirmation=f"{confirmation} {describe_older_workers(details.snapshot)}".rstrip(),
        fields=[reason_field()],
        hidden=hidden,
        is_safe=True,
    )
    may_have_retrying_groups = details.errors.retried or not details.errors.overview.is_complete
    if may_have_retrying_groups:
        yield Button(
            action="retry-topic",
            label=_("Retry all now"),
            description=_("Retry all retrying groups of %s now") % name,
            confirmation=_(
                "Workers will retry these groups without waiting for their backoff, which uses an"
                " attempt. Later messages will follow once the retries succeed. Halted groups are"
                " not included."
            ),
            fields=[rate_field(), reason_field()],
            hidden=hidden | {"back": "jobs"},
            is_safe=True,
        )
