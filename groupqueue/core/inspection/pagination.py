"""How is a page read of a list that goes over all shards: held groups, scheduled messages?"""

from __future__ import annotations

import datetime
import re
from collections import Counter
from collections.abc import Callable

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.dead_letter_ids import with_shard
from groupqueue.core.inspection.details import Agenda, agenda_decoder
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import GroupView, HeldGroups, decode_held_groups
from groupqueue.core.router import Shards
from groupqueue.exceptions import InvalidArgument

MAX_READ_AHEAD = 100
"""So many scheduled messages before a page are read from each shard; more are passed over."""

_CURSOR = re.compile(r"(\d+)(?:@(\d{1,3}))?", re.ASCII)


def read_held(
    shards: Shards, cursor: str, limit: int, skipped: SkippedShards | None = None
) -> Flow[HeldGroups]:
    """Read a page of the groups that are paused or halted, with one call per shard."""
    found = _CURSOR.fullmatch(cursor or "0")
    if found is None:
        raise InvalidArgument(f"{cursor!r} is no cursor of an earlier page")
    within, shard, groups = found[1], int(found[2] or 0), list[GroupView]()

    def skip_unavailable() -> None:
        nonlocal within, shard
        while skipped and shard in skipped:
            within, shard = "0", shard + 1

    def read(prefix: str) -> Flow[int]:
        nonlocal within, shard
        skip_unavailable()
        if shards.number(prefix) != shard or len(groups) >= limit:
            return calls.decode_count((yield calls.rank(prefix, "held", "0", 1, 0)))
        page: HeldGroups = yield calls.held(prefix, within, limit - len(groups), decode_held_groups)
        groups.extend(page.groups)
        within, shard = (page.cursor, shard) if page.cursor else ("0", shard + 1)
        return page.total

    totals = yield from read_shards(shards, read, skipped)
    skip_unavailable()
    count = shards.layout.in_use
    following = with_shard(within, shard, count) if shard < count else ""
    return HeldGroups(sum(totals.values()), following, tuple(groups))


def read_scheduled(
    shards: Shards, codec: Codec, start: int, limit: int, skipped: SkippedShards | None = None
) -> Flow[Agenda]:
    """Read scheduled messages, soonest first, from number `start` on."""
    calls.validate_start(start)
    decode, passed = agenda_decoder(codec), Counter[int]()

    def read(ahead: int, most: int) -> Callable[[str], ScriptCall[Agenda]]:
        return lambda prefix: calls.agenda(
            prefix, passed[shards.number(prefix)] + ahead, most, decode
        )

    if shards.layout.in_use == 1:
        page = yield from shards.at(0, read(start, limit))
        if shards.layout.in_use == 1:  # The call may have taught another number.
            return page
    # Each round halves `start`, with two calls per shard. The shard whose next `step` messages end
    # soonest has them all before the page, as each other shard has fewer up to then.
    while start > MAX_READ_AHEAD:
        step = max(1, start // (2 * shards.layout.in_use))
        ends = yield from read_shards(shards, read(step - 1, 1), skipped)
        while start > len(ends) * (step - 1):
            if not (due := _first_due(ends)):
                return Agenda(sum(end.total for end in ends.values()), ())
            shard = min(due, key=due.__getitem__)
            passed[shard] += step
            start -= step
            ends[shard] = yield from shards.at(shard, read(step - 1, 1))
    pages = (yield from read_shards(shards, read(0, start + limit), skipped)).values()
    found = sorted((each for page in pages for each in page.messages), key=lambda each: each.due_at)
    return Agenda(sum(page.total for page in pages), tuple(found[start : start + limit]))


def _first_due(pages: dict[int, Agenda]) -> dict[int, datetime.datetime]:
    return {shard: page.messages[0].due_at for shard, page in pages.items() if page.messages}
