"""Find the unfinished messages of one topic or task, with bounded scans."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.inspection import MessageSource, ScanPosition
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.message_status import read_activity
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.stored_messages import StoredMessage, decode_message, peek_decoder
from groupqueue.core.inspection.topic_backlog import estimate_backlog
from groupqueue.core.messages import get_group_name
from groupqueue.core.shard_router import Shards

MAX_ROWS = 20
MESSAGES_PER_CALL = 250
FRONT_SIZE = 50
MAX_KNOWN_GROUPS = 5


class WaitingMessage(NamedTuple):
    """A message that is halted, scheduled or queued in its group."""

    source: MessageSource
    group: str
    message: StoredMessage
    status: str
    """The source or, for a queued message, "running" or "retrying" if that applies."""


class Unfinished(NamedTuple):
    """The unfinished messages of a topic or task, as far as the scans got."""

    oldest: list[WaitingMessage]
    backlog: Counter[str]
    """The number of messages in groups, by topic. An estimate unless `is_backlog_exact`."""
    is_backlog_exact: bool
    delayed: int
    """The number of scheduled messages. A lower bound unless `is_delayed_exact`."""
    is_delayed_exact: bool

    @property
    def lists_all(self) -> bool:
        """Whether `oldest` has every unfinished message."""
        is_exact = self.is_backlog_exact and self.is_delayed_exact
        return is_exact and len(self.oldest) == self.backlog.total() + self.delayed


def read_unfinished(
    shards: Shards,
    name: str,
    codec: Codec,
    max_scanned: int,
    skipped: SkippedShards,
    *,
    has_halted: bool,
    queue_messages: int = 0,
    known_groups: Sequence[str] = (),
) -> Flow[Unfinished]:
    """Count the unfinished messages of a topic or task, and list the oldest that are found.

    About `max_scanned` messages are read from each source. If `queue_messages`, the backlog of all
    topics, is too large to count like that, only enough are read to fill the list. `known_groups`
    are likely to hold the topic's messages, and are read if the scan is incomplete.
    """
    found: dict[str, WaitingMessage] = {}  # Pages may overlap.
    max_calls = math.ceil(max_scanned / shards.layout.in_use / MESSAGES_PER_CALL)
    page_size = math.ceil(max_scanned / shards.layout.in_use / max_calls)
    can_count_backlog = queue_messages <= 2 * max_scanned  # The sources "queued" and "halted".

    def add(source: MessageSource, group: str, message: StoredMessage) -> None:
        if name in (message.topic, message.name):
            found[message.id] = WaitingMessage(source, group, message, source)

    def read_front(prefix: str, group: str) -> Flow[None]:
        page = yield calls.inspection.peek(prefix, group, 0, FRONT_SIZE, peek_decoder(codec))
        for message in page.messages:
            add("queued", group, message)

    def scan(prefix: str, source: MessageSource) -> Flow[bool]:
        position = ScanPosition()
        found_before = len(found)
        is_counting = source == "scheduled" or can_count_backlog
        for _ in range(max_calls):
            page = yield calls.inspection.scan_messages(prefix, source, page_size, position)
            for key, element, _entry in page.rows:
                add(source, get_group_name(key), decode_message(element, codec))
            if not page.position:
                return True
            position = page.position
            if not is_counting and len(found) - found_before >= MAX_ROWS:
                break
        if source == "queued":
            # Groups are scanned from the back, so the last one's next messages are still unread.
            unread = {get_group_name(position.name)} if position.unread else set()
            for group in known_groups[:MAX_KNOWN_GROUPS]:
                if shards.layout.shard_of(group) == shards.number(prefix):
                    unread.add(group)
            for group in unread:
                yield from read_front(prefix, group)
        return False

    def scan_shards(source: MessageSource) -> Flow[bool]:
        ends = yield from read_shards(shards, partial(scan, source=source), skipped)
        return all(ends.values()) and not skipped

    is_delayed_exact = yield from scan_shards("scheduled")
    is_backlog_exact = yield from scan_shards("queued")
    if has_halted:
        is_backlog_exact &= yield from scan_shards("halted")
    backlog = Counter(item.message.topic for item in found.values() if item.source != "scheduled")
    delayed = len(found) - backlog.total()
    if not is_backlog_exact:
        # Keep the larger count, because a sample can miss messages that the scan has found.
        backlog |= yield from _estimate_backlog(shards, name, codec, skipped)
    # Messages that were scheduled long ago must not displace those that run next.
    ranked = sorted(found.values(), key=lambda item: (item.source == "scheduled", item.message.id))
    oldest = sorted(ranked[:MAX_ROWS], key=lambda item: item.message.id)
    queued = [(item.group, item.message.id) for item in oldest if item.source == "queued"]
    activity = yield from read_activity(shards, queued)
    oldest = [item._replace(status=activity.get(item.message.id, item.source)) for item in oldest]
    return Unfinished(oldest, backlog, is_backlog_exact, delayed, is_delayed_exact)


def _estimate_backlog(
    shards: Shards, name: str, codec: Codec, skipped: SkippedShards
) -> Flow[Counter[str]]:
    backlog = Counter[str]()
    for estimate in (yield from estimate_backlog(shards, codec, skipped)):
        if name in (estimate.topic, estimate.name):
            backlog[estimate.topic] += estimate.messages
    return backlog
