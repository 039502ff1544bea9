"""What is going on in a queue at the moment?"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, pgettext

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import (
    Block,
    Button,
    Column,
    Controls,
    Facts,
    Notice,
    Row,
    Table,
    numeric,
)
from groupqueue.admin.context import Visit
from groupqueue.admin.formatting import Cell
from groupqueue.admin.graphs import graph_of
from groupqueue.admin.group_tables import HELD, LEASED, PARKED, WAITING, groups_table, why_field
from groupqueue.core.inspection.aggregation import sum_tiers
from groupqueue.core.inspection.snapshot import RunningDelivery, Snapshot, TierView
from groupqueue.core.inspection.trends import TopicSummary, Trend
from groupqueue.core.text import printable
from groupqueue.outbox.backlog import Backlog, get_backlog

ROWS_PER_LIST = 20
LONG_WAIT_SECONDS = 60
"""Workers send what waits in databases within seconds."""

MINUTES = 10


def blocks(visit: Visit) -> list[Block]:
    """Return what matters most first: what stands still, then what waits and what runs."""
    source = visit.source
    snapshot = source.snapshot(limit=ROWS_PER_LIST)
    hour, minutes = source.trend(), source.trend(minutes=MINUTES)
    tiers = snapshot.tiers
    backlog = get_backlog(visit.queue)
    found: list[Block] = [*_notices(snapshot, visit), *_outbox_notices(backlog)]
    if visit.rights.act_in_bulk:
        found.append(Controls(buttons=list(_buttons(visit.queue, snapshot))))
    found += [
        Facts(
            id="summary",
            caption=_("Now (partial)") if source.skipped else _("Now"),
            rows=[*summary(snapshot, hour, visit), *_outbox_row(backlog)],
        ),
        tiers_table(snapshot),
        *([_shards_table(snapshot)] if snapshot.shards else []),
        topics_table(snapshot, minutes, visit),
        graph_of(hour, visit.queue),
    ]
    for listing, groups, state in (
        (HELD, snapshot.held, "held"),
        (WAITING, snapshot.waiting, "due"),
        (LEASED, snapshot.leased, "leased"),
        (PARKED, snapshot.parked, "parked"),
    ):
        total = _sum(tiers, state)
        found.append(groups_table(listing, groups, visit, now=snapshot.taken_at, total=total))
    caption = _("Counted since the queue was new")
    empty = _("Nothing has been published yet.")
    return [*found, Facts(id="counters", caption=caption, rows=counters_of(snapshot), empty=empty)]


def summary(snapshot: Snapshot, trend: Trend, visit: Visit) -> list[tuple[str, Cell]]:
    """Return the numbers that tell how a queue is."""
    tiers, minute = snapshot.tiers, trend.minutes[-2]  # the last one is not over
    never = _("it grows") if minute.published > minute.finished else _("never")
    drained = trend.drained_in_seconds
    configured = conf.get_config(visit.queue).rates.queue
    rate = snapshot.rate or (configured.text if configured else "")
    stopped = formatting.clock_time(snapshot.stopped_since) if snapshot.stopped_since else None
    workers = formatting.count(snapshot.worker_count, link=visit.address("workers"))
    return [
        (pgettext("in a queue", "Messages"), formatting.count(_sum(tiers, "messages"))),
        (
            _("Halted"),
            formatting.count(snapshot.halted, link=visit.address("errors"), alarming=True),
        ),
        (_("Dead letters"), formatting.count(snapshot.dead_letters, link=visit.address("dead"))),
        (_("Longest wait"), _wait(max(tier.longest_wait_seconds for tier in tiers))),
        (_("Published a minute"), formatting.count(minute.published)),
        (_("Handled a minute"), formatting.count(minute.finished)),
        (_("Empty in"), Cell(never, style="number") if drained is None else _wait(drained)),
        (
            _("Workers"),
            workers if snapshot.has_worker_registry else Cell(_("unknown"), style="quiet"),
        ),
        (_("Rate"), formatting.plain(rate)),
        (_("Stopped since"), stopped or Cell(formatting.NOTHING, style="quiet")),
    ]


def stopped_notice(snapshot: Snapshot, queue: str) -> Iterator[Notice]:
    """Say that a queue is stopped, if it is."""
    if snapshot.stopped_only_in:
        text = _("Queue “%(queue)s” is stopped only in shards %(shards)s: stop or start all of it.")
        yield Notice(
            text=text % {"queue": queue, "shards": ", ".join(map(str, snapshot.stopped_only_in))},
            more=[*filter(None, [formatting.prose(snapshot.stopped_reason).title])],
            style="trouble",
        )
    elif snapshot.stopped_since:
        since = formatting.clock_time(snapshot.stopped_since)
        yield Notice(
            text=_("Queue “%(queue)s” has been stopped since %(time)s.")
            % {"queue": queue, "time": since.text},
            title=since.title,
            more=[
                *filter(None, [formatting.prose(snapshot.stopped_reason).title]),
                _(
                    "Nothing is handled until it is started again. What is running may finish, and"
                    " publishing goes on."
                ),
            ],
        )


def resharding_notice(visit: Visit) -> Iterator[Notice]:
    """Say that groups move to other shards, if they did when the queue was read."""
    shards = visit.source.shards
    if shards.layout.is_changing:
        text = _("Queue “%(queue)s” is being changed from %(former)s to %(shards)s shards.")
        yield Notice(
            text=text % {"queue": visit.queue, **shards.layout._asdict()},
            more=[_("This finishes the change: %s") % shards.reshard_command],
        )


def _notices(snapshot: Snapshot, visit: Visit) -> Iterator[Notice]:
    yield from stopped_notice(snapshot, visit.queue)
    yield from resharding_notice(visit)
    if snapshot.rate:
        rate = {"rate": printable(snapshot.rate)}
        yield Notice(text=_("Rate of the whole queue: %(rate)s") % rate)
    for topic in snapshot.unhandled:
        text = _("No worker has a handler for topic “%(topic)s”: %(groups)s groups wait for one.")
        groups = formatting.grouped(topic.groups)
        yield Notice(text=text % {"topic": printable(topic.topic), "groups": groups})
    if snapshot.clock_back_seconds:
        length = formatting.humanised(snapshot.clock_back_seconds)
        yield Notice(text=_("The clock of Redis went back by %(time)s.") % {"time": length})
    if snapshot.has_worker_registry and not snapshot.workers and _sum(snapshot.tiers, "due"):
        yield Notice(text=_("No worker serves this queue."), style="trouble")


def _outbox_row(backlog: Backlog | None) -> list[tuple[str, Cell]]:
    return [] if backlog is None else [(_("In the database"), formatting.count(backlog.waiting))]


def _outbox_notices(backlog: Backlog | None) -> Iterator[Notice]:
    if backlog is None:
        return
    if backlog.trouble:
        yield Notice(text=printable(backlog.trouble), style="trouble")
    if backlog.longest_wait_seconds > LONG_WAIT_SECONDS:
        text = _("Messages waiting in the database for up to %(time)s: %(count)s")
        length = formatting.humanised(backlog.longest_wait_seconds)
        yield Notice(text=text % {"count": formatting.grouped(backlog.waiting), "time": length})
    if backlog.refused:
        text = _("Messages in the database refused for their dedup keys: %(count)s")
        yield Notice(text=text % {"count": formatting.grouped(backlog.refused)})


def _buttons(queue: str, snapshot: Snapshot) -> Iterator[Button]:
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
            question=_("Nothing of this queue is handled until it is started again."),
            fields=[why_field()],
        )


def counters_of(snapshot: Snapshot) -> list[tuple[str, Cell]]:
    """Return the queue's counters with their labels."""
    return [
        (str(_COUNTERS.get(name, printable(name))), formatting.count(value))
        for name, value in sorted(
            snapshot.counters.items(), key=lambda item: _COUNTER_ORDER.get(item[0], 99)
        )
    ]


_COUNTERS = {
    "published": gettext_lazy("Published"),
    "duplicates": gettext_lazy("Duplicates left out"),
    "delivered": gettext_lazy("Delivered"),
    "acked": gettext_lazy("Acknowledged"),
    "retried": gettext_lazy("Retried"),
    "released": gettext_lazy("Released"),
    "dead": gettext_lazy("Dead-lettered"),
    "halted": gettext_lazy("Halted"),
    "expired": gettext_lazy("Expired"),
    "cancelled": gettext_lazy("Cancelled"),
    "purged": gettext_lazy("Purged"),
    "redriven": gettext_lazy("Redriven"),
    "dropped": gettext_lazy("Dropped dead letters"),
    "trimmed": gettext_lazy("Dead letters too old or too many"),
}
_COUNTER_ORDER = {name: number for number, name in enumerate(_COUNTERS)}


def tiers_table(snapshot: Snapshot) -> Table:
    """Return how many groups and messages each tier has."""
    tiers = snapshot.tiers
    longest = max((tier.longest_wait_seconds for tier in tiers), default=0.0)
    total = (
        formatting.count(_sum(tiers, "groups")),
        formatting.count(_sum(tiers, "due"), link=f"#{WAITING.id}"),
        formatting.count(_sum(tiers, "leased"), link=f"#{LEASED.id}"),
        formatting.count(_sum(tiers, "parked"), link=f"#{PARKED.id}"),
        formatting.count(_sum(tiers, "held"), link=f"#{HELD.id}", alarming=True),
        formatting.count(_sum(tiers, "messages")),
        _wait(longest),
    )
    note = ""
    if not snapshot.leases_counted_fully:
        note = _(
            "There are more leases than one look takes in: “leased” is at least, and “parked”"
            " at most, the number shown."
        )
    return Table(
        id="tiers",
        caption=_("Groups by tier, most urgent first"),
        columns=_columns(_("Tier")),
        rows=[_sums(tier.tier, [tier]) for tier in tiers],
        total=Row(Cell(_("Partial total") if snapshot.unavailable_shards else _("All")), total),
        note=note,
    )


def _shards_table(snapshot: Snapshot) -> Table:
    return Table(
        id="shards",
        caption=_("Groups by shard"),
        columns=_columns(_("Shard")),
        rows=[_sums(part.shard, part.tiers) for part in snapshot.shards],
    )


def _columns(first: str) -> Sequence[Column]:
    return (
        Column(first),
        numeric(_("Groups")),
        numeric(_("Due")),
        numeric(_("Leased")),
        numeric(_("Parked")),
        numeric(_("Paused or halted")),
        numeric(pgettext("in a queue", "Messages")),
        numeric(_("Longest wait")),
    )


def _sums(number: int, tiers: Sequence[TierView]) -> Row:
    sums = sum_tiers(tiers)
    names = ("groups", "due", "leased", "parked", "held", "messages")
    counts = (formatting.count(sums[name], alarming=name == "held") for name in names)
    return Row(Cell(str(number)), (*counts, _wait(sums["longest_wait_seconds"])))


def _wait(seconds: float) -> Cell:
    return formatting.length(seconds) if seconds else Cell(formatting.NOTHING, style="number quiet")


def _sum(tiers: Iterable[TierView], name: str) -> int:
    return sum(getattr(tier, name) for tier in tiers)


# Topics -----------------------------------------------------------------------------------


def topics_table(snapshot: Snapshot, trend: Trend, visit: Visit) -> Table:
    """Return what was handled of each topic in the last minutes, and what takes longest now."""
    longest: dict[str, RunningDelivery] = {}
    for worker in snapshot.workers:
        for running in worker.running:
            known = longest.get(running.topic)
            if known is None or running.since < known.since:
                longest[running.topic] = running
    works = {work.topic: work for work in trend.topics}
    rows = [
        _row(topic, works.get(topic), longest.get(topic), snapshot, visit)
        for topic in works | longest
    ]
    return Table(
        id="topics",
        caption=_("Topics in the last %(minutes)s minutes") % {"minutes": MINUTES},
        columns=(
            Column(_("Topic")),
            numeric(_("Handled")),
            numeric(_("Failed")),
            numeric(_("Median")),
            numeric(_("95 in 100 within")),
            numeric(_("Longest running now")),
        ),
        rows=rows,
        empty=_("Nothing was handled."),
    )


def _row(
    topic: str,
    work: TopicSummary | None,
    running: RunningDelivery | None,
    snapshot: Snapshot,
    visit: Visit,
) -> Row:
    nothing = Cell(formatting.NOTHING, style="number quiet")
    at_it = nothing
    if running:
        seconds = (snapshot.taken_at - running.since).total_seconds()
        at_it = Cell(
            formatting.humanised(seconds),
            formatting.identifier(running.group).title,
            "number",
            link=visit.address("group", group=running.group),
        )
    cells = (
        formatting.count(work.handled) if work else nothing,
        formatting.count(work.failed, alarming=True) if work else nothing,
        formatting.length(work.median_seconds) if work else nothing,
        formatting.length(work.p95_seconds) if work else nothing,
        at_it,
    )
    return Row(formatting.plain(topic) if topic else Cell(_("others")), cells)
