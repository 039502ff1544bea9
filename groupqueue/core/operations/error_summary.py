"""Summarize failing groups by topic, exception class and source location."""

from __future__ import annotations

import datetime
import math
import sys
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from operator import attrgetter
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.display_names import TASK_TOPICS, split_label
from groupqueue.core.inspection.dead_letters import contains_text
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import (
    GroupView,
    decode_int,
    decode_text,
    read_groups,
)
from groupqueue.core.messages import from_epoch_ms, split_subgroup
from groupqueue.core.operations.halted_group_search import ALL_HALTED, HaltFilter
from groupqueue.core.shard_router import Shards

# A page of this size blocks the server for 10 to 30 ms.
GROUPS_PER_CALL = 2000
MAX_CALLS = 10
MAX_SAMPLES = 3

# Rows stay lists of bytes until they are displayed, because there can be 20,000 of them.
_Row = list[bytes]
_GROUP, _LABEL, _ERROR, _KIND, _ORIGIN, _HALTED_MS, _FIRST_MS, _LAST_MS = _FIELDS = range(8)


@dataclass(frozen=True, slots=True)
class ErrorSample:
    """A sample error message and the group in which it occurred.

    Attributes:
        group: An affected group.
        error: Its last error message.
    """

    group: str
    error: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorKind:
    """A set of groups whose failures have the same topic, exception class and source location.

    Errors whose source location is unknown are grouped by `error` instead.

    Attributes:
        topic: The topic, or an empty string if no worker reported it.
        error: The first line of the error, with numbers and ids replaced by `#`. If that line
            differs between the groups, only the exception class is given.
        retried: Number of groups that are being retried.
        halted: Number of groups that are halted.
        first_at: Time of the earliest failure.
        last_at: Time of the latest failure.
        group: An example of an affected group.
        name: A task's dotted path, otherwise the topic.
        origin: The exception class and where it was raised, such as "KeyError at shop/pay.py:17".
            Empty if there is no traceback.
        samples: Up to three different errors, each with the attributes `group` and `error`.
    """

    topic: str
    error: str
    retried: int
    halted: int
    first_at: datetime.datetime | None
    last_at: datetime.datetime | None
    group: str
    name: str = ""
    origin: str = ""
    samples: tuple[ErrorSample, ...] = ()

    @property
    def halts(self) -> HaltFilter:
        """A filter that matches exactly the groups halted by this kind of error."""
        error_kind = None if self.origin else self.error
        return HaltFilter(topic=self.name or self.topic, error_kind=error_kind, origin=self.origin)


class ErrorOverview(NamedTuple):
    """A summary of a queue's current errors, returned by `Queue.errors()`.

    Attributes:
        kinds: The kinds of error, sorted by the number of groups affected, largest first.
        groups: Number of groups whose first message has failed. In a concurrent group, each
            subgroup counts separately.
        groups_seen: Number of those groups that were scanned.
        is_complete: Whether `kinds` covers all failing groups.
    """

    kinds: tuple[ErrorKind, ...]
    groups: int
    groups_seen: int
    is_complete: bool


class ErrorPage(NamedTuple):
    """A page of the error summary, limited to the errors that match a filter."""

    overview: ErrorOverview
    total: int
    """The total number of error kinds across all pages."""
    halted: int
    """The total number of halted groups across all pages."""
    retried: int
    """The total number of groups that are being retried."""
    is_exact: bool
    """False if the filter may match more halted groups than were counted."""
    until: datetime.datetime
    """A value for `HaltFilter.until` that excludes later halts, even if shard clocks differ."""
    keys: tuple[str, ...]
    """The key of each of the page's kinds; see `read_errors`."""


def read_errors(
    shards: Shards,
    skipped: SkippedShards | None,
    selection: HaltFilter = ALL_HALTED,
    *,
    start: int = 0,
    limit: int | None = None,
    max_calls: int = MAX_CALLS,
    make_key: Callable[[bytes], str] = bytes.hex,
) -> Flow[ErrorPage]:
    """Summarize the failing groups that match the `topic` and `error` of a filter.

    `make_key` turns the text that identifies a kind of error into a key for `read_error_groups`.
    """
    scans = (yield from _scan_shards(shards, skipped, max_calls)).values()
    rows = [row for scan in scans for row in scan.rows]
    seen, is_complete = len(rows), not skipped and all(scan.is_complete for scan in scans)
    is_exact = is_complete
    if selection.error:
        rows = _filter_by_error(rows, selection.error)
    if selection.topic:
        names = cache(lambda label: split_label(decode_text(label)))
        # If a failure has no recorded name, `find_halted` reads it from the group's first message.
        halted_names = {names(row[_LABEL])[1] for row in rows if row[_HALTED_MS]}
        is_exact &= halted_names.isdisjoint(("", *TASK_TOPICS))
        rows = [row for row in rows if selection.topic in names(row[_LABEL])]
    by_kind = defaultdict[bytes, list[_Row]](list)
    for row in rows:
        by_kind[_identify(row)].append(row)
    # Sorting by key first keeps ties on the same page between requests.
    ranked = sorted((by_kind[key] for key in sorted(by_kind)), key=len, reverse=True)
    shown = ranked[start:][:limit]
    kinds = tuple(map(_summarize, shown))
    return ErrorPage(
        ErrorOverview(kinds, sum(scan.total for scan in scans), seen, is_complete),
        total=len(ranked),
        halted=sum(1 for row in rows if row[_HALTED_MS]),
        retried=sum(1 for row in rows if not row[_HALTED_MS]),
        is_exact=is_exact,
        until=from_epoch_ms(min(scan.started_ms for scan in scans)),
        keys=tuple(make_key(_identify(rows[0])) for rows in shown),
    )


class ErrorGroups(NamedTuple):
    """A page of the groups that have one kind of error."""

    groups: tuple[GroupView, ...]
    total: int
    is_complete: bool


def read_error_groups(
    shards: Shards,
    skipped: SkippedShards | None,
    key: str,
    *,
    make_key: Callable[[bytes], str],
    error: str | None,
    is_halted: bool,
    start: int,
    limit: int,
    max_calls: int,
) -> Flow[ErrorGroups]:
    """List by name the halted or retrying groups behind one of the counts of `read_errors`."""
    scans = yield from _scan_shards(shards, skipped, max_calls)
    get_key = cache(make_key)
    members = sorted(
        (row[_GROUP].decode(errors="surrogateescape"), shard)
        for shard, scan in scans.items()
        for row in (_filter_by_error(scan.rows, error) if error else scan.rows)
        if bool(row[_HALTED_MS]) == is_halted and get_key(_identify(row)) == key
    )
    page = members[start:][:limit]

    def describe(prefix: str) -> Flow[list[GroupView]]:
        return read_groups(prefix, [name for name, shard in page if shard == shards.number(prefix)])

    by_shard = yield from read_shards(shards, describe, skipped)
    views = sorted((view for views in by_shard.values() for view in views), key=attrgetter("group"))
    is_complete = not skipped and all(scan.is_complete for scan in scans.values())
    return ErrorGroups(tuple(views), len(members), is_complete)


def find_retrying(prefix: str, topic: str, failed_ms: int) -> Flow[list[str]]:
    """Return a topic's retrying groups and subgroups that last failed by the given time."""
    names = cache(lambda label: split_label(decode_text(label)))
    return [
        row[_GROUP].decode(errors="surrogateescape")
        for row in (yield from _scan(prefix, sys.maxsize)).rows
        if topic in names(row[_LABEL])
        and not row[_HALTED_MS]
        and decode_int(row[_LAST_MS]) <= failed_ms
    ]


def _identify(row: _Row) -> bytes:
    return row[_LABEL] + b"\xfe" + (row[_ORIGIN] or row[_KIND])


def _filter_by_error(rows: Sequence[_Row], error: str) -> list[_Row]:
    matches = cache(lambda text: contains_text(decode_text(text), error))
    return [row for row in rows if matches(row[_ERROR] + b"\n" + row[_KIND])]


class _Scan(NamedTuple):
    rows: list[_Row]
    total: int
    started_ms: int
    is_complete: bool


def _scan_shards(
    shards: Shards, skipped: SkippedShards | None, max_calls: int
) -> Flow[dict[int, _Scan]]:
    """Read each shard's failing groups, using that shard's share of `max_calls`."""
    return read_shards(
        shards, lambda prefix: _scan(prefix, math.ceil(max_calls / shards.layout.in_use)), skipped
    )


def _scan(prefix: str, max_calls: int) -> Flow[_Scan]:
    rows: dict[bytes, _Row] = {}  # Pages may overlap.
    cursor, total, started_ms = b"0", 0, 0
    for _ in range(max_calls):
        total, cursor, now_ms, data = yield calls.inspection.errors(
            prefix, cursor.decode(), GROUPS_PER_CALL
        )
        started_ms = started_ms or now_ms
        page = (line.split(b"\xfe") for line in data.split(b"\xfd"))
        # Only corrupt data contains the separators.
        rows |= {row[_GROUP]: row for row in page if len(row) == len(_FIELDS)}
        if cursor == b"0":
            break
    return _Scan(list(rows.values()), max(total, len(rows)), started_ms, cursor == b"0")


def _summarize(rows: Sequence[_Row]) -> ErrorKind:
    first = rows[0]
    topic, name = split_label(decode_text(first[_LABEL]))
    is_uniform = all(row[_KIND] == first[_KIND] for row in rows)
    examples: dict[bytes, bytes] = {}
    for row in rows:
        examples.setdefault(row[_ERROR], split_subgroup(row[_GROUP])[0])
        if len(examples) == MAX_SAMPLES:
            break
    samples = [
        ErrorSample(decode_text(group), decode_text(error)) for error, group in examples.items()
    ]
    times = {row[_FIRST_MS] for row in rows} | {row[_LAST_MS] or row[_HALTED_MS] for row in rows}
    times.discard(b"")  # The others have the same number of digits, so they compare as bytes.
    halted = sum(1 for row in rows if row[_HALTED_MS])
    return ErrorKind(
        topic=topic,
        name=name,
        error=decode_text(first[_KIND] if is_uniform else first[_ORIGIN].partition(b" ")[0]),
        origin=decode_text(first[_ORIGIN]),
        retried=len(rows) - halted,
        halted=halted,
        first_at=from_epoch_ms(decode_int(min(times))) if times else None,
        last_at=from_epoch_ms(decode_int(max(times))) if times else None,
        group=samples[0].group,
        samples=tuple(samples),
    )
