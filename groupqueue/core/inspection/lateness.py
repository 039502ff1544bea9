"""Read the work that may be late or failing."""

from __future__ import annotations

import datetime
import re
from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.common import chunked, pairs_to_dict
from groupqueue.core.calls.inspection import LatePage, LatePart
from groupqueue.core.codec import Codec
from groupqueue.core.display_names import split_label
from groupqueue.core.inspection.error_kinds import is_timeout
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import GroupView, decode_group, decode_int, decode_text
from groupqueue.core.inspection.stored_messages import decode_message
from groupqueue.core.messages import from_epoch_ms, split_element
from groupqueue.core.shard_router import Shards

# With the page sizes in lua/inspection/late.lua, about 20,000 errors and 1,000 failures per shard.
MAX_ERROR_PAGES, MAX_FAILURE_PAGES = 14, 6
MAX_DEFERRED_PER_SCAN = 100
GROUPS_PER_CALL = 25

# The error of a call that timed out, as worker/timeouts.py words it.
_CALL_TIMEOUT = re.compile(r"HandlerTimeout: '.* timed out after (\d+(?:\.\d+)?) s")


@dataclass(frozen=True, slots=True, kw_only=True)
class LateGroup:
    """A group whose first message is old, or that is the next to be claimed in its tier."""

    view: GroupView
    name: str
    """The topic or task of the first message, if known."""
    head_age_seconds: float
    tail_age_seconds: float
    is_timed_out: bool
    """Read here, because the admin may redact the error's text."""
    exceeded_timeout_seconds: float | None
    """The timeout that the last call exceeded, if known."""
    recorded_depth: int
    """The depth when publishing last took it past a multiple of 200, or 0."""
    arrivals: int
    """How many of its messages were published in the second half of `head_age_seconds`."""
    failure: FailingMessage | None
    """A message of the group that is being retried, if any."""

    @property
    def is_held(self) -> bool:
        """Whether the group is halted or paused, or waits for a paused topic."""
        return bool(self.view.held_since or self.view.paused_topic)

    @property
    def head_wait_seconds(self) -> float:
        """How long the first message has waited, not counting its current call."""
        view = self.view
        if view.token and view.head_published_at:  # A token is the time of the claim in µs.
            return view.token / 1_000_000 - view.head_published_at.timestamp()
        return self.head_age_seconds


class FailingMessage(NamedTuple):
    """A message that is being retried. Its group isn't halted, paused or snoozing.

    Its times include the failures of the messages that it has superseded.
    """

    group: str
    topic: str
    name: str
    """A task's dotted path, otherwise the topic."""
    blocked_messages: int
    """How many messages wait behind it."""
    first_failed_at: datetime.datetime
    seconds: float
    """How long it has been failing, not counting a retry that is due or running."""
    has_failed_once: bool = False
    """Whether it's still waiting for the outcome of its first retry."""


class Expiry(NamedTuple):
    """The messages of a topic or task that last failed in the same minute, and then expired."""

    topic: str
    name: str
    first_failed_at: datetime.datetime
    last_failed_at: datetime.datetime
    """Rounded down to the minute."""


class LateWork(NamedTuple):
    """The work that may be late, oldest first."""

    groups: list[LateGroup]
    failing: list[FailingMessage]
    expiries: list[Expiry]
    """Unlike the other lists, this is newest first."""
    tier_arrival_rates: dict[int, float]
    """The new groups per second in each tier, during the second half of its longest wait."""


def read_late_work(
    shards: Shards, codec: Codec, age_seconds: float, skipped: SkippedShards
) -> Flow[LateWork]:
    """Read the groups of lua/inspection/late.lua from each shard."""
    read = partial(_read_shard, age_ms=round(age_seconds * 1000))
    replies = yield from read_shards(shards, read, skipped)
    work = LateWork(groups=[], failing=[], expiries=[], tier_arrival_rates=defaultdict(float))
    for pages in replies.values():
        messages = [_decode_failing(row) for page in pages for row in page.failing]
        failures = {message.group: message for message in messages}
        work.failing.extend(messages)
        for page in pages:
            work.groups.extend(_decode_row(row, page.now_ms, codec, failures) for row in page.rows)
            work.expiries.extend(_decode_expiries(page.expiries))
            for tier, period_ms, arrivals in page.tiers:
                work.tier_arrival_rates[tier] += arrivals * 1000 / period_ms
    work.expiries.sort(key=lambda expiry: expiry.last_failed_at, reverse=True)
    work.groups.sort(key=lambda group: -group.head_age_seconds)
    work.failing.sort(key=lambda message: -message.seconds)
    return work


def _read_shard(prefix: str, age_ms: int) -> Flow[list[LatePage]]:
    """Read a shard in short calls. One is enough unless it has many old or failing groups."""
    first: LatePage = yield calls.inspection.late(prefix, age_ms)
    pages = [first]
    deferred = list(first.deferred)
    for scan in (
        _continue_scan(prefix, age_ms, "errors", first.errors_cursor, MAX_ERROR_PAGES),
        _continue_scan(prefix, age_ms, "failures", first.failures_cursor, MAX_FAILURE_PAGES),
    ):
        scanned = yield from scan
        pages += scanned
        deferred += [name for page in scanned for name in page.deferred][:MAX_DEFERRED_PER_SCAN]
    described = {pairs_to_dict(fields)["group"] for fields, *_rest in first.rows}
    names = [name for name in dict.fromkeys(deferred) if name not in described]
    for chunk in chunked(names, GROUPS_PER_CALL):
        page = yield calls.inspection.late(prefix, age_ms, "groups", groups=chunk)
        pages.append(page)
    return pages


def _continue_scan(
    prefix: str, age_ms: int, part: LatePart, cursor: bytes, max_pages: int
) -> Flow[list[LatePage]]:
    pages: list[LatePage] = []
    while cursor != b"0" and len(pages) < max_pages:
        page: LatePage = yield calls.inspection.late(prefix, age_ms, part, cursor=cursor)
        pages.append(page)
        cursor = page.errors_cursor if part == "errors" else page.failures_cursor
    return pages


def _decode_expiries(entries: list[bytes]) -> list[Expiry]:
    expiries = []
    for member, first_ms in zip(entries[::2], entries[1::2], strict=True):
        minute, _, label = member.partition(b" ")
        topic, name = split_label(decode_text(label))
        first_failed_at = from_epoch_ms(float(first_ms))
        last_failed_at = from_epoch_ms(decode_int(minute) * 60_000)
        expiries.append(Expiry(topic, name, first_failed_at, last_failed_at))
    return expiries


def _decode_failing(row: list[Any]) -> FailingMessage:
    group, label, depth, first_failed_ms, failing_ms, has_failed_once = row
    topic, name = split_label(decode_text(label))
    return FailingMessage(
        group=decode_text(group),
        topic=topic,
        name=name,
        blocked_messages=max(0, depth - 1),
        first_failed_at=from_epoch_ms(first_failed_ms),
        seconds=failing_ms / 1000,
        has_failed_once=bool(has_failed_once),
    )


def _decode_row(
    row: list[Any], now_ms: int, codec: Codec, failures: dict[str, FailingMessage]
) -> LateGroup:
    fields, tail, recorded_depth, head, arrivals = row
    view = decode_group(fields, now_ms)
    head_age_seconds = 0.0
    if view.head_published_at:
        head_age_seconds = now_ms / 1000 - view.head_published_at.timestamp()
    tail_published_ms = split_element(tail)[1]
    timeout = _CALL_TIMEOUT.match(view.last_error)
    return LateGroup(
        view=view,
        name=view.name or decode_message(head, codec).name,
        head_age_seconds=head_age_seconds,
        tail_age_seconds=(now_ms - tail_published_ms) / 1000,
        is_timed_out=is_timeout(view.last_error),
        exceeded_timeout_seconds=float(timeout[1]) if timeout else None,
        recorded_depth=recorded_depth,
        arrivals=arrivals,
        failure=failures.get(view.group),
    )
