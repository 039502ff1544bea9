"""The dashboard page, which shows the current state of a queue."""

from __future__ import annotations

from collections.abc import Iterator

from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.backlog_tables import shards_table, tiers_table
from groupqueue.admin.components import Block, Button, Columns, DefinitionList
from groupqueue.admin.formatting import Cell
from groupqueue.admin.graphs import trend_graph
from groupqueue.admin.group_tables import reason_field
from groupqueue.admin.problem_list import problem_list
from groupqueue.admin.request_state import PageContext
from groupqueue.admin.topics_table import topics_table
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.core.inspection.snapshot_merging import sum_tiers
from groupqueue.core.inspection.totals import get_totals
from groupqueue.core.inspection.trends import Trend
from groupqueue.core.server_memory import Memory
from groupqueue.core.text_formatting import printable
from groupqueue.outbox.backlog import Backlog, get_backlog
from groupqueue.reports.glossary import COUNTERS
from groupqueue.reports.memory import read_memory
from groupqueue.reports.problems import find_problems

RECENT_MINUTES = 2


def get_blocks(context: PageContext) -> list[Block]:
    """Return the key numbers, problems, backlog and recent activity."""
    queue = context.queue
    snapshot = queue.snapshot(limit=1)
    recent = queue.trend(minutes=RECENT_MINUTES)
    context.totals.append(get_totals(snapshot))  # For the counts on the tabs.
    outbox = get_backlog(queue.name)
    with queue._share_connection():
        activity: list[Block] = [topics_table(snapshot, context), trend_graph(context, "now")]
        found = find_problems(queue, snapshot, outbox)
        memory = read_memory(queue)
    problems = problem_list(
        [(context, found)],
        buttons=list(_buttons(snapshot, context)) if context.permissions.act_in_bulk else (),
    )
    totals = [
        DefinitionList(
            id="counters",
            caption=_("Lifetime counters"),
            rows=counter_rows(snapshot),
            empty=_("Nothing has been published yet."),
        ),
        DefinitionList(
            id="details", caption=_("Details"), rows=list(_detail_rows(snapshot, outbox, context))
        ),
    ]
    blocks: list[Block] = [
        DefinitionList(
            id="summary",
            caption=_("Summary (partial)") if queue.skipped else _("Summary"),
            rows=[*summary_rows(snapshot, recent, context), *_memory_rows(memory)],
        ),
        Columns(blocks=[problems, tiers_table(snapshot, context)]),
        Columns(blocks=activity, style="wide-first"),
        Columns(blocks=totals, style="wide-first"),
    ]
    if snapshot.shards:
        blocks.append(shards_table(snapshot))
    return blocks


def summary_rows(snapshot: Snapshot, trend: Trend, context: PageContext) -> list[tuple[str, Cell]]:
    """Return the queue's key metrics as (label, cell) pairs."""
    totals = sum_tiers(snapshot.tiers)
    minute = trend.minutes[-2]  # The current minute is incomplete.
    workers = formatting.count(snapshot.workers_alive, link=context.url("workers"))
    return [
        (pgettext("in a queue", "Messages"), formatting.count(totals["messages"])),
        (
            _("Halted groups"),
            formatting.count(snapshot.halted, link=context.url("errors"), warn=True),
        ),
        (_("Dead letters"), formatting.count(snapshot.dead_letters, link=context.url("dead"))),
        (_("Wait for a worker"), formatting.optional_duration(totals["longest_wait_seconds"])),
        (_("Published/min"), formatting.count(minute.published)),
        (_("Succeeded/min"), formatting.count(minute.finished)),
        (_("Time to drain"), _drain_cell(snapshot, trend)),
        (
            _("Workers"),
            workers if snapshot.has_worker_registry else Cell(_("unknown"), style="quiet"),
        ),
    ]


def _memory_rows(memory: Memory | None) -> Iterator[tuple[str, Cell]]:
    """Yield the memory use of the fullest server, unless the servers don't report it."""
    if memory is None:
        return
    used = formatting.format_megabytes(memory.used_bytes)
    if not memory.limit_bytes:
        yield _("Memory (no limit)"), Cell(used, _("Redis memory in use. maxmemory isn't set."))
        return
    badge = "badge warning" if memory.needs_warning else ""
    title = _("Redis memory in use: %d%% of maxmemory.") % round(100 * memory.ratio)
    yield (
        _("Memory (of %s)") % formatting.format_megabytes(memory.limit_bytes),
        Cell(used, title, badge=badge),
    )


def _drain_cell(snapshot: Snapshot, trend: Trend) -> Cell:
    if trend.drained_in_seconds is not None:
        return formatting.optional_duration(trend.drained_in_seconds)
    totals = sum_tiers(snapshot.tiers)
    # A leased group isn't counted as due, although messages may wait behind its running call.
    may_wait_behind_call = totals["leased"] > 0 and totals["messages"] > totals["groups"]
    if not totals["due"] and not may_wait_behind_call:
        return Cell(_("nothing ready"), style="number quiet")
    minute = trend.minutes[-2]  # The current minute is incomplete.
    is_growing = minute.published > minute.finished + minute.declined
    return Cell(_("growing") if is_growing else _("not draining"), style="number")


def _detail_rows(
    snapshot: Snapshot, outbox: Backlog | None, context: PageContext
) -> Iterator[tuple[str, Cell]]:
    config = conf.get_config(context.queue_name)
    configured = config.rates.queue.text if config.rates.queue else ""
    yield _("Rate"), formatting.plain(snapshot.rate or configured)
    if outbox:
        yield _("In the outbox"), formatting.count(outbox.waiting, link=context.url("outbox"))
    if outbox and config.durable:
        yield _("Kept in the database"), formatting.count(outbox.kept)
        yield _("Recently restored"), formatting.count(snapshot.replayed)


def _buttons(snapshot: Snapshot, context: PageContext) -> Iterator[Button]:
    """Yield the Start or the Stop button, or both if only some shards are stopped."""
    queue = context.queue_name
    if snapshot.stopped_since is not None:
        yield Button(
            action="start",
            label=_("Start queue"),
            description=_("Start queue %(queue)s") % {"queue": queue},
        )
    if snapshot.stopped_since is None or snapshot.stopped_only_in:
        yield Button(
            action="stop",
            label=_("Stop queue"),
            description=_("Stop queue %(queue)s") % {"queue": queue},
            confirmation=_("No messages will be delivered until the queue is started again."),
            fields=[reason_field()],
        )


def counter_rows(snapshot: Snapshot) -> list[tuple[str, Cell]]:
    """Return the queue's counters with their labels. Counters without a label come last."""
    counters = snapshot.counters
    labelled = [
        (str(label), formatting.count(counters[name]))
        for name, label in COUNTERS.items()
        if name in counters
    ]
    unlabelled = [
        (printable(name), formatting.count(value))
        for name, value in counters.items()
        if name not in COUNTERS
    ]
    return labelled + unlabelled
