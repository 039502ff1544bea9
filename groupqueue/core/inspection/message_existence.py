"""Determine which messages are still stored on a shard, however large their groups are.

A scan takes many calls, and messages move between those calls. They normally move in one direction:
from the schedule to the tail of their group, towards its head, into a subgroup if the group is
concurrent, and to the dead letters. The scan visits these locations in the same order, so it cannot
miss a message. Only redriving and resharding move messages differently, and both invalidate the
scan.
"""

from __future__ import annotations

from collections.abc import Sequence

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.durable import Marker
from groupqueue.core.calls.inspection import ScanSource


def find_stored(
    prefix: str,
    messages: Sequence[tuple[str, str]],
    *,
    include_dead: bool,
    marker: Marker | None = None,
) -> Flow[set[str] | None]:
    """Look for messages in a shard.

    Args:
        prefix: Key prefix of the shard.
        messages: The group and id of each message.
        include_dead: Whether dead letters count as stored.
        marker: If given, the scan is part of this sequence, and fails if the shard loses data.

    Returns:
        The ids of the messages that are still stored, or None if the scan was invalidated.
    """
    message_ids = {message_id for _, message_id in messages}
    steps: list[tuple[ScanSource, list[tuple[str, str]]]] = [
        ("messages", list(messages)),
        ("groups", list(dict.fromkeys((group, "") for group, _ in messages))),
        ("messages", list(messages)),
    ]
    if include_dead:
        steps.append(("dead", [("", "")]))
    found: set[str] = set()
    version = None
    for source, items in steps:
        while items and len(found) < len(message_ids):
            chunk = items[: calls.common.MAX_LISTED_PER_CALL]
            scan = calls.inspection.scan_ids(prefix, source, chunk)
            page = yield calls.durable.scan_stored(marker, scan) if marker else scan
            if version not in (None, page.version):
                return None
            version = page.version
            found |= message_ids.intersection(page.ids)
            del items[: page.finished]
            if page.cursor:
                items[0] = (items[0][0], page.cursor)
    return found
