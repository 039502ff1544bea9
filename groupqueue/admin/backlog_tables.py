"""Tables that break a queue's backlog down by tier or shard."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from groupqueue.admin import formatting
from groupqueue.admin.components import Column, Row, Segment, Table, numeric
from groupqueue.admin.formatting import Cell
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.core.inspection.snapshot_merging import sum_tiers
from groupqueue.reports.glossary import GROUP_COUNTS

# Maps each state to the order that lists its groups on the Groups page.
STATES = {"due": "waiting", "leased": "leased", "parked": "parked", "held": "held"}


def tiers_table(snapshot: Snapshot, context: PageContext) -> Table:
    """Return a table of the groups in each tier, by state."""
    totals = sum_tiers(snapshot.tiers)
    links = {state: context.url("groups", order=order) for state, order in STATES.items()}
    note = ""
    if not snapshot.leases_counted_fully:
        note = _(
            "There are too many leases to count exactly: “Running” is a lower bound and"
            " “Postponed” is an upper bound."
        )
    table = _table(_("Tier"), {tier.tier: sum_tiers([tier]) for tier in snapshot.tiers})
    label = _("Partial total") if snapshot.unavailable_shards else _("All")
    return replace(
        table,
        id="tiers",
        caption=_("Groups by tier, most urgent first"),
        total=Row(Cell(label), _cells(totals, links)),
        note=note,
    )


def shards_table(snapshot: Snapshot) -> Table:
    """Return a table of the groups in each shard, by state."""
    table = _table(_("Shard"), {shard.shard: sum_tiers(shard.tiers) for shard in snapshot.shards})
    return replace(table, id="shards", caption=_("Groups by shard"))


def _table(heading: str, rows: Mapping[int, Mapping[str, Any]]) -> Table:
    """Return a table with a row for each tier or shard number, given its `sum_tiers()` totals."""
    # The bar of the row with the most groups has the full width.
    scale = max(sum(totals[state] for state in STATES) for totals in rows.values())
    return Table(
        id="",
        caption="",
        columns=(
            Column(heading),
            *(numeric(str(GROUP_COUNTS[state]), f"state-{state}") for state in STATES),
            numeric(pgettext("in a queue", "Messages")),
            numeric(_("Wait for a worker")),
        ),
        rows=[
            Row(Cell(str(number)), _cells(totals, {}), bar=list(_segments(totals, scale)))
            for number, totals in rows.items()
        ],
        is_compact=True,
    )


def _cells(totals: Mapping[str, Any], links: Mapping[str, str]) -> Sequence[Cell]:
    counts = (
        formatting.count(totals[name], link=links.get(name, "")) for name in (*STATES, "messages")
    )
    return (*counts, formatting.optional_duration(totals["longest_wait_seconds"]))


def _segments(totals: Mapping[str, Any], scale: int) -> Iterator[Segment]:
    offset = 0
    for state in STATES:
        if (count := totals[state]) > 0:
            yield Segment(f"state-{state}", f"{offset / scale:.2%}", f"{count / scale:.2%}")
            offset += count
