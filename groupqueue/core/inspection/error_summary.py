"""Summarize failing groups by topic, exception class and source location."""

from __future__ import annotations

import datetime
import math
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from operator import attrgetter
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.display_names import TASK_TOPICS, split_label
from groupqueue.core.inspection.dead_letters import contains_text
from groupqueue.core.inspection.error_kinds import (
    TIMEOUT_CLASS,
    Identity,
    get_shared_origin,
    group_by_kind,
    normalize_error,
    pick_samples,
)
from groupqueue.core.inspection.halted_group_finder import ALL_HALTED, HaltFilter
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import GroupView, decode_int, decode_text, read_groups
from groupqueue.core.messages import from_epoch_ms, split_subgroup
from groupqueue.core.shard_router import Shards

MAX_GROUPS = 20_000
MAX_GROUPS_FOR_PAGES = 10_000
# A shard's share of the groups is rounded up to a multiple of this, since shards differ in size.
SHARE_ROUNDING = 2000
GROUPS_PER_CALL = 500
# A call lists fewer groups if their tracebacks are long, or if it must skip many other groups. A
# scan gives up if its calls average less than this.
MIN_GROUPS_PER_CALL = 100

_SEPARATOR = b"\xfe\xfd\xfc"


class _Row(NamedTuple):
    """A failing group. Its name and times are only decoded for display."""

    group: bytes
    label: str
    error: str
    origin: str
    halted_ms: bytes
    first_ms: bytes
    last_ms: bytes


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
        first_at: When any of the failed messages first failed, even if it has since been retried,
            resumed or redriven.
        last_at: Time of the latest failure.
        group: An example of an affected group.
        name: A task's dotted path, otherwise the topic.
        origin: The exception class and the innermost line of the project's own code, such as
            "KeyError at shop/pay.py:17". Empty if there is no traceback. All of a task's timeouts
            are one kind, whose origin is "HandlerTimeout".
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
        topic = self.name or self.topic
        if self.origin == TIMEOUT_CLASS:  # Workers of earlier releases only match a class this way.
            return HaltFilter(topic=topic, error_kind=TIMEOUT_CLASS)
        error_kind = None if self.origin else self.error
        return HaltFilter(topic=topic, error_kind=error_kind, origin=self.origin)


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
    halted_groups: tuple[frozenset[str], ...]
    """The names of the halted groups of each of the page's kinds."""
    all_halted_groups: frozenset[str]
    """The same across all pages."""


def read_errors(
    shards: Shards,
    skipped: SkippedShards | None,
    selection: HaltFilter = ALL_HALTED,
    *,
    start: int = 0,
    limit: int | None = None,
    max_groups: int = MAX_GROUPS,
    hide_text: bool = False,
    make_key: Callable[[bytes], str] = bytes.hex,
) -> Flow[ErrorPage]:
    """Summarize the failing groups that match the `topic` and `error` of a filter.

    `make_key` turns the text that identifies a kind of error into a key for `read_error_groups`.
    See `group_by_kind` for `hide_text`.
    """
    scans = (yield from _scan_shards(shards, skipped, max_groups)).values()
    rows = [row for scan in scans for row in scan.rows]
    seen, is_complete = len(rows), not skipped and all(scan.is_complete for scan in scans)
    is_exact = is_complete
    if selection.error:
        rows = _filter_by_error(rows, selection.error)
    if selection.topic:
        names = cache(split_label)
        # If a failure has no recorded name, `find_halted` reads it from the group's first message.
        halted_names = {names(row.label)[1] for row in rows if row.halted_ms}
        is_exact &= halted_names.isdisjoint(("", *TASK_TOPICS))
        rows = [row for row in rows if selection.topic in names(row.label)]
    ranked = group_by_kind(rows, attrgetter("label"), hide_text=hide_text)
    shown = ranked[start:][:limit]
    kinds = tuple(_summarize(*kind, hide_text=hide_text) for kind in shown)
    halted = sum(1 for row in rows if row.halted_ms)
    return ErrorPage(
        ErrorOverview(kinds, sum(scan.total for scan in scans), seen, is_complete),
        total=len(ranked),
        halted=halted,
        retried=len(rows) - halted,
        is_exact=is_exact,
        until=from_epoch_ms(min(scan.started_ms for scan in scans)),
        keys=tuple(make_key(_encode_identity(identity)) for identity, _rows in shown),
        halted_groups=tuple(_get_halted_groups(kind_rows) for _identity, kind_rows in shown),
        all_halted_groups=_get_halted_groups(rows),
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
    max_groups: int,
    hide_text: bool,
) -> Flow[ErrorGroups]:
    """List by name the halted or retrying groups behind one of the counts of `read_errors`."""
    scans = yield from _scan_shards(shards, skipped, max_groups)
    members: list[tuple[str, int]] = []
    for shard, scan in scans.items():
        matches = _filter_by_error(scan.rows, error) if error else scan.rows
        for identity, rows in group_by_kind(matches, attrgetter("label"), hide_text=hide_text):
            if make_key(_encode_identity(identity)) == key:
                members += (
                    (row.group.decode(errors="surrogateescape"), shard)
                    for row in rows
                    if bool(row.halted_ms) == is_halted
                )
    members.sort()
    page = members[start:][:limit]

    def describe(prefix: str) -> Flow[list[GroupView]]:
        return read_groups(prefix, [name for name, shard in page if shard == shards.number(prefix)])

    by_shard = yield from read_shards(shards, describe, skipped)
    views = sorted((view for views in by_shard.values() for view in views), key=attrgetter("group"))
    is_complete = not skipped and all(scan.is_complete for scan in scans.values())
    return ErrorGroups(tuple(views), len(members), is_complete)


def find_retrying(prefix: str, topic: str, failed_ms: int) -> Flow[list[str]]:
    """Return a topic's retrying groups and subgroups that last failed by the given time."""
    names = cache(split_label)
    return [
        row.group.decode(errors="surrogateescape")
        for row in (yield from _scan(prefix, sys.maxsize)).rows
        if topic in names(row.label) and not row.halted_ms and decode_int(row.last_ms) <= failed_ms
    ]


def _get_halted_groups(rows: Iterable[_Row]) -> frozenset[str]:
    return frozenset(decode_text(row.group) for row in rows if row.halted_ms)


def _encode_identity(identity: Identity) -> bytes:
    return b"\xfe".join(part.encode() for part in identity)


def _filter_by_error(rows: Sequence[_Row], error: str) -> list[_Row]:
    matches = cache(lambda text: contains_text(f"{text}\n{normalize_error(text)}", error))
    return [row for row in rows if matches(row.error)]


class _Scan(NamedTuple):
    rows: list[_Row]
    total: int
    started_ms: int
    is_complete: bool


def _scan_shards(
    shards: Shards, skipped: SkippedShards | None, max_groups: int
) -> Flow[dict[int, _Scan]]:
    """Read each shard's failing groups, up to about that shard's share of `max_groups`."""

    def scan_shard(prefix: str) -> Flow[_Scan]:
        share = math.ceil(max_groups / shards.layout.in_use / SHARE_ROUNDING) * SHARE_ROUNDING
        return _scan(prefix, share)

    return read_shards(shards, scan_shard, skipped)


def _scan(prefix: str, max_groups: int) -> Flow[_Scan]:
    rows: dict[bytes, _Row] = {}  # Pages may overlap.
    cursor, total, started_ms = b"0", 0, 0
    for _ in range(max_groups // MIN_GROUPS_PER_CALL):
        total, cursor, now_ms, *columns = yield calls.inspection.errors(
            prefix, cursor.decode(), GROUPS_PER_CALL
        )
        started_ms = started_ms or now_ms
        rows |= {row.group: row for row in _decode_rows(columns)}
        if cursor == b"0" or len(rows) > max_groups:
            break
    return _Scan(list(rows.values()), max(total, len(rows)), started_ms, cursor == b"0")


def _decode_rows(columns: Sequence[bytes]) -> Iterable[_Row]:
    if not any(columns):
        return ()
    # Working on whole columns is much faster than decoding one row at a time.
    groups, errors, details, origins, failures, pauses, streaks = (
        column.split(_SEPARATOR) for column in columns
    )
    decode = cache(decode_text)  # Most groups have the same label and origin.
    labels = [decode(line.partition(b" ")[2]) for line in details]
    texts = [error.decode(errors="replace") for error in errors]
    halted_ms = [pause.split(b" ", 2)[1] if pause[:7] == b"halted " else b"" for pause in pauses]
    first_ms = [
        streak or entry.partition(b" ")[2] for streak, entry in zip(streaks, failures, strict=True)
    ]
    last_ms = [line.partition(b" ")[0] for line in details]
    fields = (groups, labels, texts, map(decode, origins), halted_ms, first_ms, last_ms)
    return map(_Row._make, zip(*fields, strict=True))


def _summarize(identity: Identity, rows: Sequence[_Row], *, hide_text: bool) -> ErrorKind:
    label, description = identity
    topic, name = split_label(label)
    origin = get_shared_origin(rows[0])
    error = normalize_error(rows[0].error)
    if hide_text:
        # All that the rows have in common is the class, which redaction keeps in this form.
        exception = description.partition(" ")[0]
        error = exception and f"{exception}: "
    elif origin and any(normalize_error(text) != error for text in {row.error for row in rows}):
        error = origin.partition(" ")[0]
    samples = tuple(
        ErrorSample(decode_text(split_subgroup(row.group)[0]), row.error)
        for row in pick_samples(rows)
    )
    times = {row.first_ms for row in rows} | {row.last_ms or row.halted_ms for row in rows}
    times = set(filter(bytes.isdigit, times))  # They are equally long, so they compare as bytes.
    halted = sum(1 for row in rows if row.halted_ms)
    return ErrorKind(
        topic=topic,
        name=name,
        error=error,
        origin=origin,
        retried=len(rows) - halted,
        halted=halted,
        first_at=from_epoch_ms(decode_int(min(times))) if times else None,
        last_at=from_epoch_ms(decode_int(max(times))) if times else None,
        group=samples[0].group,
        samples=samples,
    )
