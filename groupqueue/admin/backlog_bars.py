"""Draw a queue's backlog as one bar per tier."""

from __future__ import annotations

from collections.abc import Iterator

from django.utils.translation import gettext as _

from groupqueue.admin.components import Bar, BarChart, Segment
from groupqueue.admin.formatting import format_number
from groupqueue.core.inspection.snapshot import Snapshot, TierView


def backlog_bars(snapshot: Snapshot, queue: str, *, index: int = 0) -> BarChart:
    """Return a chart of the groups in each non-empty tier, split by state."""
    scale = max(tier.due + tier.leased + tier.parked + tier.held for tier in snapshot.tiers)
    caption = _("Backlog of %(queue)s: groups by tier")
    if snapshot.unavailable_shards:
        caption = _("Backlog of %(queue)s: groups by tier (partial)")
    bars = [
        Bar(
            _("Tier %(tier)s") % {"tier": tier.tier},
            _("Messages: %(count)s") % {"count": format_number(tier.messages)},
            list(_segments(tier, scale)),
        )
        for tier in snapshot.tiers
        if tier.groups
    ]
    return BarChart(
        id=f"tier-bars-{index}",
        caption=caption % {"queue": queue},
        bars=bars,
        empty=_("No backlog."),
    )


def _segments(tier: TierView, scale: int) -> Iterator[Segment]:
    offset = 0
    for count, template, style in (
        (tier.leased, _("%(count)s leased"), "leased"),
        (tier.due, _("%(count)s due"), "due"),
        (tier.parked, _("%(count)s parked"), "parked"),
        (tier.held, _("%(count)s paused or halted"), "held"),
    ):
        if count > 0:
            text = template % {"count": format_number(count)}
            yield Segment(text, style, f"{offset / scale:.2%}", f"{count / scale:.2%}")
            offset += count
