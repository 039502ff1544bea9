"""Read the errors of recent dead letters, with a bounded number of calls."""

from __future__ import annotations

import datetime
import math
import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.common import MAX_LISTED_PER_CALL
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.dead_letter_ids import NO_ENTRY, format_cutoff, with_shard
from groupqueue.core.inspection.dead_letters import (
    DeadLetter,
    DeadLetterFilter,
    dead_letters_decoder,
)
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.message_history import HistoryEntry
from groupqueue.core.shard_router import Shards
from groupqueue.exceptions import ServerUnavailable

MAX_CALLS = 4
# One script writes a dead letter and its history entry, but it reads the clock for each.
_TIME_MARGIN = datetime.timedelta(seconds=1)
_EXCEPTION_CLASS = re.compile(r"[^\W\d]\w*(?=:(?: |\Z))")


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetterKind:
    """The scanned dead letters that have the same task or topic, and the same exception class."""

    entries: tuple[str, ...]
    first_at: datetime.datetime
    latest: DeadLetter
    selection: DeadLetterFilter | None
    """A filter by topic and error text, unless it would also match another scanned kind."""

    @property
    def exception(self) -> str:
        """The exception's class, or an empty string if the error doesn't name one."""
        return _get_exception(self.latest)


class DeadLetterSummary(NamedTuple):
    """A page of the kinds of dead letter, most frequent first."""

    kinds: tuple[DeadLetterKind, ...]
    kind_count: int
    """The number of kinds on all pages."""
    scanned: int
    total: int
    """The number of dead letters, regardless of the filter."""
    is_complete: bool
    cutoff: str
    """A value for `DeadLetterFilter.cutoff` that excludes later dead letters."""


class _Scan(NamedTuple):
    letters: tuple[DeadLetter, ...]
    total: int
    has_more: bool


def summarize_dead_letters(
    shards: Shards,
    codec: Codec,
    skipped: SkippedShards,
    selection: DeadLetterFilter,
    *,
    start: int = 0,
    limit: int | None = None,
) -> Flow[DeadLetterSummary]:
    """Summarize the newest dead letters that match the `topic` and `error` of a filter."""

    def scan_shard(prefix: str) -> Flow[_Scan]:
        return _scan_newest(prefix, codec, math.ceil(MAX_CALLS / shards.layout.in_use))

    scans = yield from read_shards(shards, scan_shard, skipped)
    shard_count = shards.layout.in_use
    matches = [
        replace(letter, entry=with_shard(letter.entry, shard, shard_count))
        for shard, scan in scans.items()
        for letter in scan.letters
        if selection.lets_through(letter)
    ]
    by_kind = defaultdict[tuple[str, str], list[DeadLetter]](list)
    for letter in matches:
        by_kind[letter.message.name, _get_exception(letter)].append(letter)
    # Sorting by key first keeps ties on the same page between requests.
    ranked = sorted((by_kind[key] for key in sorted(by_kind)), key=len, reverse=True)
    newest = {shard: scan.letters[0].entry for shard, scan in scans.items() if scan.letters}
    return DeadLetterSummary(
        kinds=tuple(_build_kind(letters, matches, selection) for letters in ranked[start:][:limit]),
        kind_count=len(ranked),
        scanned=sum(len(scan.letters) for scan in scans.values()),
        total=sum(scan.total for scan in scans.values()),
        is_complete=not skipped and not any(scan.has_more for scan in scans.values()),
        cutoff=format_cutoff([newest.get(shard, NO_ENTRY) for shard in range(shard_count)]),
    )


def find_dead_letters(
    shards: Shards, codec: Codec, runs: Sequence[HistoryEntry]
) -> Flow[list[DeadLetter | None]]:
    """Return the dead letter of each failed run, or None if it is gone or wasn't reached."""

    def read(prefix: str, indexes: list[int]) -> Flow[Sequence[DeadLetter | None]]:
        found = yield from _find_in_shard(prefix, codec, [runs[index] for index in indexes])
        return [found.get(runs[index]) for index in indexes]

    try:
        return (yield from shards.run_for_groups([run.group for run in runs], read))
    except ServerUnavailable:  # The caller can still list the runs.
        return [None] * len(runs)


def _get_exception(letter: DeadLetter) -> str:
    match = _EXCEPTION_CLASS.match(letter.error)
    return match.group() if match else ""


def _build_kind(
    letters: Sequence[DeadLetter], matches: Sequence[DeadLetter], base: DeadLetterFilter
) -> DeadLetterKind:
    latest = max(letters, key=attrgetter("died_at"))
    exception = _get_exception(latest)
    selection = DeadLetterFilter(topic=latest.message.name, error=base.error or f"{exception}:")
    is_named = exception and latest.message.name
    # A filter matches substrings, so "TimeoutError:" also finds "ReadTimeoutError: …".
    is_exact = is_named and sum(map(selection.lets_through, matches)) == len(letters)
    return DeadLetterKind(
        entries=tuple(letter.entry for letter in letters),
        first_at=min(letter.died_at for letter in letters),
        latest=latest,
        selection=selection if is_exact else None,
    )


def _read_page(prefix: str, codec: Codec, newest: str, oldest: str) -> Flow[_Scan]:
    reply = yield calls.inspection.dead_errors(prefix, newest, oldest, MAX_LISTED_PER_CALL)
    total, _rows, has_more = reply
    return _Scan(dead_letters_decoder(codec)(reply).letters, total, bool(has_more))


def _scan_newest(prefix: str, codec: Codec, max_calls: int) -> Flow[_Scan]:
    scan = yield from _read_page(prefix, codec, "+", "-")
    for _ in range(max_calls - 1):
        if not scan.has_more:
            break
        page = yield from _read_page(prefix, codec, f"({scan.letters[-1].entry}", "-")
        scan = _Scan(scan.letters + page.letters, scan.total, page.has_more)
    return scan


def _find_in_shard(
    prefix: str, codec: Codec, runs: Sequence[HistoryEntry]
) -> Flow[dict[HistoryEntry, DeadLetter]]:
    """Read the dead letters from around the times at which the runs finished."""
    found: dict[HistoryEntry, DeadLetter] = {}
    pending = sorted(runs, key=attrgetter("finished_at"), reverse=True)
    last_read: DeadLetter | None = None
    for _ in range(MAX_CALLS):
        until = pending[0].finished_at + _TIME_MARGIN
        since = pending[-1].finished_at - _TIME_MARGIN
        [(newest, oldest)] = DeadLetterFilter(since=since, until=until).stretches(newest_first=True)
        if last_read and last_read.entered_at < until:
            newest = f"({last_read.entry}"
        page = yield from _read_page(prefix, codec, newest, oldest)
        by_id = {letter.message.id: letter for letter in page.letters}
        for run in pending:
            # After a redrive, the dead letter belongs to a later run of the same message.
            letter = by_id.pop(run.id, None)
            if letter and abs(letter.died_at - run.finished_at) <= _TIME_MARGIN:
                found[run] = letter
        if not page.has_more:
            break
        last_read = page.letters[-1]
        reached = last_read.entered_at + _TIME_MARGIN
        pending = [run for run in pending if run not in found and run.finished_at <= reached]
        if not pending:
            break
    return found
