"""Paginate held groups and scheduled messages across shards."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.dead_letter_ids import with_shard
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import GroupView, HeldGroups, decode_held_groups
from groupqueue.core.inspection.stored_messages import ScheduledPage, agenda_decoder
from groupqueue.core.shard_router import Shards
from groupqueue.exceptions import InvalidArgument

MAX_READ_AHEAD = 100
"""The largest offset for which each shard is read from the start. Larger ones need a search."""

_CURSOR = re.compile(r"(\d+)(?:@(\d{1,3}))?", re.ASCII)


def read_held(
    shards: Shards, cursor: str, limit: int, skipped: SkippedShards | None = None
) -> Flow[HeldGroups]:
    """Read a page of the groups that are paused or halted, with one call per shard."""
    match = _CURSOR.fullmatch(cursor or "0")
    if match is None:
        raise InvalidArgument(f"cursor must come from a previous page, got {cursor!r}")
    shard_cursor, shard, groups = match[1], int(match[2] or 0), list[GroupView]()

    def skip_unavailable() -> None:
        nonlocal shard_cursor, shard
        while skipped and shard in skipped:
            shard_cursor, shard = "0", shard + 1

    def read(prefix: str) -> Flow[int]:
        nonlocal shard_cursor, shard
        skip_unavailable()
        if shards.number(prefix) != shard or len(groups) >= limit:
            return calls.common.decode_count(
                (yield calls.inspection.rank(prefix, "held", "0", 1, 0))
            )
        page: HeldGroups = yield calls.inspection.held(
            prefix, shard_cursor, limit - len(groups), decode_held_groups
        )
        groups.extend(page.groups)
        shard_cursor, shard = (page.cursor, shard) if page.cursor else ("0", shard + 1)
        return page.total

    totals = yield from read_shards(shards, read, skipped)
    skip_unavailable()
    count = shards.layout.in_use
    next_cursor = with_shard(shard_cursor, shard, count) if shard < count else ""
    return HeldGroups(sum(totals.values()), next_cursor, tuple(groups))


def read_scheduled(
    shards: Shards, codec: Codec, start: int, limit: int, skipped: SkippedShards | None = None
) -> Flow[ScheduledPage]:
    """Read scheduled messages in order of due time, starting at offset `start`."""
    calls.common.validate_start(start)
    decode, offsets = agenda_decoder(codec), Counter[int]()

    def read(offset: int, count: int) -> Callable[[str], ScriptCall[ScheduledPage]]:
        return lambda prefix: calls.scheduling.list_scheduled(
            prefix, offsets[shards.number(prefix)] + offset, count, decode
        )

    if shards.layout.in_use == 1:
        page = yield from shards.at(0, read(start, limit))
        if shards.layout.in_use == 1:  # The call may have updated the layout.
            return page
    # Each round halves `start`, using two calls per shard. Find the shard whose next `step`
    # messages end earliest. Every other shard has fewer messages up to that time, so all of these
    # precede the page and can be skipped.
    while start > MAX_READ_AHEAD:
        step = max(1, start // (2 * shards.layout.in_use))
        probes = yield from read_shards(shards, read(step - 1, 1), skipped)
        while start > len(probes) * (step - 1):
            due = {key: page.messages[0].due_at for key, page in probes.items() if page.messages}
            if not due:
                return ScheduledPage(sum(probe.total for probe in probes.values()), ())
            shard = min(due, key=due.__getitem__)
            offsets[shard] += step
            start -= step
            probes[shard] = yield from shards.at(shard, read(step - 1, 1))
    pages = (yield from read_shards(shards, read(0, start + limit), skipped)).values()
    messages = sorted(
        (message for page in pages for message in page.messages), key=lambda message: message.due_at
    )
    return ScheduledPage(sum(page.total for page in pages), tuple(messages[start : start + limit]))
