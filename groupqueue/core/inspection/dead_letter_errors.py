"""Read the errors of recent dead letters, with a bounded number of calls."""

from __future__ import annotations

import datetime
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import NamedTuple

from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.generated_groups import has_steps
from groupqueue.core.inspection.dead_letter_reader import DeadLetterRef, make_ref
from groupqueue.core.inspection.dead_letters import (
    DeadLetter,
    DeadLetterFilter,
    get_cause_id,
    get_order,
)
from groupqueue.core.inspection.error_kinds import (
    get_exception_class,
    get_shared_origin,
    group_by_kind,
    pick_samples,
)
from groupqueue.core.inspection.partial_reads import SkippedShards
from groupqueue.core.inspection.recent_dead_letters import (
    MAX_CALLS,
    MAX_SCANNED,
    read_page,
    scan_recent,
)
from groupqueue.core.message_history import HistoryEntry
from groupqueue.core.shard_router import Shards
from groupqueue.exceptions import ServerUnavailable

# One script writes a dead letter and its history entry, but it reads the clock for each.
_TIME_MARGIN = datetime.timedelta(seconds=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetterKind:
    """The scanned dead letters that have the same kind of error; see `group_by_kind`."""

    letters: Sequence[DeadLetter]
    followers: Sequence[DeadLetter]
    """The messages that were dead-lettered behind these; see redrive_guard.py."""
    first_at: datetime.datetime
    """When any of these messages was first dead-lettered, even if it has since been redriven."""
    samples: tuple[DeadLetter, ...]
    """The latest dead letter, followed by a few that have other errors."""
    exception: str
    """The exception's class, or an empty string if the error doesn't name one."""
    selection: DeadLetterFilter
    """A filter for this kind, which also matches the dead letters that weren't scanned."""
    selects_others: bool
    """Whether that filter may also match the followers of other failures."""

    @property
    def latest(self) -> DeadLetter:
        """The newest of these dead letters."""
        return self.samples[0]

    @property
    def origin(self) -> str:
        """The origin that these dead letters share, or an empty string."""
        return get_shared_origin(self.latest)


class DeadLetterSummary(NamedTuple):
    """A page of the kinds of dead letter, most frequent first."""

    kinds: tuple[DeadLetterKind, ...]
    kind_count: int
    """The number of kinds on all pages."""
    scanned: Sequence[DeadLetterRef]
    has_gap: bool
    """Whether some of the scanned dead letters are older than unscanned ones."""
    total: int
    """The number of dead letters, regardless of the filter."""
    is_complete: bool
    unlisted_followers: int
    """How many matches are in no kind, because their cause may be among the unscanned ones."""


def summarize_dead_letters(
    shards: Shards,
    codec: Codec,
    skipped: SkippedShards,
    selection: DeadLetterFilter,
    *,
    start: int = 0,
    limit: int | None = None,
    hide_text: bool = False,
    joins_followers: bool = True,
) -> Flow[DeadLetterSummary]:
    """Summarize the newest dead letters that match the `topic` and `error` of a filter.

    With `joins_followers`, a follower belongs to the kind of its cause, if that matches the filter.
    See `group_by_kind` for `hide_text`.
    """
    scan = yield from scan_recent(shards, codec, skipped)
    matches = [letter for letter in scan.letters if selection.lets_through(letter)]
    followers = [letter for letter in scan.letters if _is_follower(letter)]
    unlisted = 0
    if joins_followers:
        joined = {letter.entry for letter in find_followers(matches, followers)}
        matches = [letter for letter in matches if letter.entry not in joined]
    are_causes_gone = scan.has_gap and len(followers) == len(scan.letters)  # The scan has looked.
    if joins_followers and scan.has_more and not are_causes_gone:
        unlisted = sum(map(_is_follower, matches))
        matches = [letter for letter in matches if not _is_follower(letter)]
    matches.sort(key=attrgetter("died_at"), reverse=True)
    ranked = group_by_kind(matches, attrgetter("message.name"), hide_text=hide_text)
    kinds = tuple(
        _build_kind(
            letters,
            description,
            selection,
            followers,
            hide_text=hide_text,
            is_complete=not scan.has_more,
        )
        for (_name, description), letters in ranked[start:][:limit]
    )
    return DeadLetterSummary(
        kinds=kinds,
        kind_count=len(ranked),
        scanned=tuple(map(make_ref, scan.letters)),
        has_gap=scan.has_gap,
        total=scan.total,
        is_complete=not scan.has_more,
        unlisted_followers=unlisted,
    )


def find_followers(causes: Iterable[DeadLetter], among: Iterable[DeadLetter]) -> list[DeadLetter]:
    """Return the followers of some dead letters, and any followers of those, in order."""
    cause_ids = {cause.message.id for cause in causes}
    followers = []
    for letter in sorted(among, key=get_order):
        if get_cause_id(letter) in cause_ids and _is_follower(letter):
            cause_ids.add(letter.message.id)
            followers.append(letter)
    return followers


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


def _is_follower(letter: DeadLetter) -> bool:
    return bool(get_cause_id(letter)) and has_steps(letter.group)


def _build_kind(
    letters: Sequence[DeadLetter],
    description: str,
    base: DeadLetterFilter,
    followers: Sequence[DeadLetter],
    *,
    hide_text: bool,
    is_complete: bool,
) -> DeadLetterKind:
    latest = letters[0]
    selection = DeadLetterFilter(topic=latest.message.name, error=base.error)
    if get_shared_origin(latest) or hide_text:
        selection = replace(selection, origin=description)
    else:
        selection = replace(selection, error_kind=description)
    selects_others = not is_complete and _is_follower(latest)
    if not (selects_others or latest.origin):  # A follower has no origin.
        entries = {letter.entry for letter in letters}
        others = (letter for letter in followers if letter.entry not in entries)
        selects_others = any(map(selection.lets_through, others))
    return DeadLetterKind(
        letters=letters,
        followers=find_followers(letters, followers),
        first_at=min(letter.first_died_at or letter.died_at for letter in letters),
        samples=tuple(pick_samples(letters)),
        exception=latest.origin.partition(" ")[0] or get_exception_class(latest.error),
        selection=selection,
        selects_others=selects_others,
    )


def _find_in_shard(
    prefix: str, codec: Codec, runs: Sequence[HistoryEntry]
) -> Flow[dict[HistoryEntry, DeadLetter]]:
    """Read the dead letters from around the times at which the runs finished."""
    found: dict[HistoryEntry, DeadLetter] = {}
    pending = sorted(runs, key=attrgetter("finished_at"), reverse=True)
    last_read: DeadLetter | None = None
    scanned = 0
    for _ in range(MAX_CALLS):
        until = pending[0].finished_at + _TIME_MARGIN
        since = pending[-1].finished_at - _TIME_MARGIN
        [(newest, oldest)] = DeadLetterFilter(since=since, until=until).stretches(newest_first=True)
        if last_read and last_read.entered_at < until:
            newest = f"({last_read.entry}"
        page = yield from read_page(prefix, codec, newest, oldest)
        by_id = {letter.message.id: letter for letter in page.letters}
        for run in pending:
            # After a redrive, the dead letter belongs to a later run of the same message.
            letter = by_id.pop(run.id, None)
            if letter and abs(letter.died_at - run.finished_at) <= _TIME_MARGIN:
                found[run] = letter
        scanned += len(page.letters)
        if not page.has_more or scanned >= MAX_SCANNED:
            break
        last_read = page.letters[-1]
        reached = last_read.entered_at + _TIME_MARGIN
        pending = [run for run in pending if run not in found and run.finished_at <= reached]
        if not pending:
            break
    return found
