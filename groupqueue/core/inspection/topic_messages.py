"""Find the finished and the waiting messages of one topic or task, with bounded scans."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.common import MAX_LISTED_PER_CALL
from groupqueue.core.calls.inspection import MAX_LOOKUP_BYTES, MessageSource, ScanPosition
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.stored_messages import StoredMessage, decode_message
from groupqueue.core.message_history import History, HistoryEntry, HistoryLimits, split_pages
from groupqueue.core.messages import from_epoch_ms, get_group_name
from groupqueue.core.shard_router import Shards

MAX_ROWS = 20
FIRST_READ_BYTES = 64 * 1024
"""Enough history for a frequent topic, all of whose pages the server would return."""


class WaitingMessage(NamedTuple):
    """A message that is halted, scheduled or queued in its group."""

    source: MessageSource
    group: str
    message: StoredMessage


def read_runs(
    shards: Shards,
    name: str,
    limits: HistoryLimits,
    max_calls: int,
    skipped: SkippedShards,
    *,
    before_us: float,
) -> Flow[History]:
    """Return the newest history entries of a topic or task from before the given time."""
    text = name.encode().lower()

    def scan(prefix: str) -> Flow[History]:
        entries, cursor = list[HistoryEntry](), calls.inspection.FIRST_CURSORS["history"]
        for number in range(max_calls):
            size = MAX_LOOKUP_BYTES // shards.layout.in_use if number else FIRST_READ_BYTES
            page = yield calls.inspection.lookup(
                prefix, {"history": cursor}, group=text, text=text, limit=size, max_bytes=size
            )
            cursor, _, pages = page.sources["history"]
            cutoff_ms = page.now_ms - limits.max_age_ms
            for raw in split_pages((item for item in pages if len(entries) <= MAX_ROWS), text):
                entry = raw.decode() if cutoff_ms * 1000 <= raw.time_us < before_us else None
                if entry and name in (entry.topic, entry.name):
                    entries.append(entry)
            if not cursor or len(entries) > MAX_ROWS:
                break
        since = from_epoch_ms(max(page.oldest_ms, cutoff_ms)) if page.oldest_ms else None
        return History(tuple(entries), since, not cursor)

    scans = (yield from read_shards(shards, scan, skipped)).values()
    unique = dict.fromkeys(entry for history in scans for entry in history.entries)
    entries = sorted(unique, key=lambda entry: entry.finished_at, reverse=True)
    return History(
        tuple(entries[:MAX_ROWS]),
        max((history.since for history in scans if history.since), default=None),
        len(entries) <= MAX_ROWS and not skipped and all(item.is_complete for item in scans),
    )


def read_waiting(
    shards: Shards,
    name: str,
    codec: Codec,
    max_calls: int,
    skipped: SkippedShards,
    *,
    has_halted: bool,
) -> Flow[tuple[list[WaitingMessage], bool]]:
    """Return unfinished messages of a topic or task, oldest first, and whether that is all."""
    found: dict[str, WaitingMessage] = {}  # Pages may overlap.

    def scan(prefix: str, source: MessageSource) -> Flow[bool]:
        position, size = ScanPosition(), max(MAX_ROWS, MAX_LISTED_PER_CALL // shards.layout.in_use)
        for _ in range(max_calls):
            page = yield calls.inspection.scan_messages(prefix, source, size, position)
            for key, element, _entry in page.rows:
                message = decode_message(element, codec)
                if name in (message.topic, message.name):
                    found[message.id] = WaitingMessage(source, get_group_name(key), message)
            if not (position := page.position) or len(found) > MAX_ROWS:
                break
        return not position

    is_complete = True
    sources: list[MessageSource] = ["scheduled", "queued", "halted"]
    for source in sources if has_halted else sources[:-1]:
        ends = yield from read_shards(shards, partial(scan, source=source), skipped)
        is_complete &= all(ends.values())
    return [found[message_id] for message_id in sorted(found)], is_complete and not skipped
