"""Work out how a redrive or deletion affects the other steps among the dead letters.

See redrive_guard.py for the terms *follower*, *cause*, *held*, *passing* and *orphan*.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.generated_groups import has_steps
from groupqueue.core.inspection.dead_letter_ids import (
    NO_ENTRY,
    entry_sort_key,
    split_entry,
    with_shard,
)
from groupqueue.core.inspection.dead_letter_reader import (
    DeadLetterReader,
    DeadLetterRef,
    make_ref,
    validate_filter,
)
from groupqueue.core.inspection.dead_letters import (
    ALL_DEAD_LETTERS,
    DeadLetter,
    DeadLetterFilter,
    dead_letters_decoder,
)
from groupqueue.core.inspection.recent_dead_letters import read_after, scan_recent
from groupqueue.core.operations.redrive_guard import find_held, is_explicit
from groupqueue.core.shard_router import Shards
from groupqueue.core.text_formatting import printable

MAX_CHECKED = 20_000
"""How many dead letters to check for an action that doesn't read them all itself."""
# Short, so that the list of jobs also has room for the count and the group.
ORPHANS_TEXT = "Steps whose failed step may not have run:"


class Passing(NamedTuple):
    """The steps of a redrive that let their groups continue without an earlier one."""

    followers: list[DeadLetterRef]
    """Those that wait for a step which stays a dead letter."""
    expired: list[DeadLetterRef]
    """Those that others wait for, but that a worker will drop."""


class DeadSteps:
    """The dead letters that are steps, by group: those that an action selects, and the others.

    Args:
        refs: Dead letters. Those that aren't steps are ignored.
        entries: The selected ones.
        is_complete: Whether `refs` has all dead letters of the selected groups.
        has_all_groups: Whether it also covers the other groups.
    """

    def __init__(
        self,
        refs: Iterable[DeadLetterRef],
        entries: Collection[str],
        *,
        is_complete: bool,
        has_all_groups: bool = False,
    ) -> None:
        self.is_complete = is_complete
        self.selected = defaultdict[str, list[DeadLetterRef]](list)
        self.others = defaultdict[str, list[DeadLetterRef]](list)
        self._has_all_groups = has_all_groups
        self._other_set_aside = 0
        """How many unselected dead letters have the reason "group", even if they aren't steps."""
        self._newest_entries: dict[int, str] = {}
        for ref in refs:
            shard, entry = split_entry(ref.entry)
            newest = self._newest_entries.get(shard, NO_ENTRY)
            self._newest_entries[shard] = max(newest, entry, key=entry_sort_key)
            is_selected = ref.entry in entries
            self._other_set_aside += ref.reason == "group" and not is_selected
            if has_steps(ref.group, ref.message_id):
                (self.selected if is_selected else self.others)[ref.group].append(ref)

    def are_all_set_aside(self, followers: Collection[DeadLetterRef]) -> bool:
        """Return whether these are known to be the only unselected ones with the reason "group"."""
        return self.is_complete and self._has_all_groups and len(followers) == self._other_set_aside

    def find_waiting(self) -> list[DeadLetterRef]:
        """Return the followers that aren't selected, but wait for a selected step."""
        waiting = []
        for group, selected in self.selected.items():
            if others := self.others.get(group):
                held_anyway = set(find_held(others, (), now_ms=0))
                held = find_held(others, selected, now_ms=0)
                waiting += [ref for ref in held if ref not in held_anyway]
        return waiting

    def find_held(self, now_ms: float) -> list[DeadLetterRef]:
        """Return the selected steps that a `RedriveGuard` holds."""
        return [
            ref
            for group, selected in self.selected.items()
            for ref in find_held(selected, self.others.get(group, ()), now_ms)
        ]

    def find_passing(self, now_ms: float) -> Passing:
        """Return the selected steps that are only redriven if the operator picks their entries."""
        waiting = self.find_held(now_ms=0)
        held_anyway = {
            ref for refs in self.selected.values() for ref in find_held(refs, (), now_ms=0)
        }
        held_by_expiry = set(self.find_held(now_ms)).difference(waiting)
        return Passing(
            followers=[ref for ref in waiting if ref not in held_anyway],
            expired=sorted(ref for ref in held_by_expiry if ref.expires_ms <= now_ms),
        )

    def find_without_cause(self) -> list[DeadLetterRef]:
        """Return the selected followers whose cause is known not to be a dead letter."""
        if not self.is_complete:  # The cause may be among the other dead letters.
            return []
        candidates = []
        for group, selected in self.selected.items():
            dead_ids = {"", *(ref.message_id for ref in (*selected, *self.others.get(group, ())))}
            candidates += [ref for ref in selected if ref.cause_id not in dead_ids]
        return candidates

    def select_orphans(
        self, shards: Shards, codec: Codec, candidates: Sequence[DeadLetterRef]
    ) -> Flow[list[DeadLetterRef]]:
        """Return those of some followers whose cause has no record of a redrive."""

        def check(prefix: str, indexes: list[int]) -> Flow[Sequence[bool]]:
            cause_ids = [candidates[index].cause_id for index in indexes]
            cursor = self._newest_entries.get(shards.number(prefix), NO_ENTRY)
            deleted = yield from find_deleted(prefix, codec, set(cause_ids), cursor)
            return [cause_id in deleted for cause_id in cause_ids]

        are_orphans = yield from shards.run_for_groups([ref.group for ref in candidates], check)
        return [ref for ref, is_orphan in zip(candidates, are_orphans, strict=True) if is_orphan]


def read_dead_steps(
    shards: Shards,
    codec: Codec,
    selection: DeadLetterFilter,
    *,
    max_scanned: float = math.inf,
    only_passing: bool = False,
    only_waiting: bool = False,
) -> Flow[DeadSteps]:
    """Read the dead letters of a selection's groups, among about `max_scanned` of the queue's.

    The result may be empty if there is no follower or, with `only_passing`, if a redrive can't run
    a step without another. With `only_waiting`, it may lack those ahead of the selected entries.
    """
    yield from validate_filter(shards, selection)
    reader = _StepReader(shards, codec, selection, max_scanned)
    groups = [] if selection.group is None else [selection.group]
    if selection.entries or selection.since:  # These are found without a scan of the whole stream.
        is_complete = yield from reader.scan(selection)
        steps = [ref for ref in reader.refs.values() if has_steps(ref.group, ref.message_id)]
        if not steps or (only_passing and not _may_pass(steps, selection)):
            return DeadSteps((), (), is_complete=is_complete)
        groups = sorted({ref.group for ref in steps}) if is_complete else groups
    has_all_groups = not 0 < len(groups) <= calls.common.MAX_LISTED_PER_CALL
    if has_all_groups:
        is_complete = yield from reader.search(())
        if reader.has_follower:
            is_complete = yield from reader.scan(ALL_DEAD_LETTERS)
    else:
        is_forward = only_waiting and bool(selection.entries)
        is_complete = yield from reader.search(groups, is_forward=is_forward)
    is_complete &= not shards.layout.is_changing  # A group's dead letters may be on the move.
    return DeadSteps(
        reader.refs.values(), reader.entries, is_complete=is_complete, has_all_groups=has_all_groups
    )


def sample_dead_steps(
    shards: Shards, codec: Codec, selection: DeadLetterFilter, matches: Sequence[DeadLetter]
) -> Flow[DeadSteps]:
    """Add the dead letters that the summary of errors covers to a filter's known matches."""
    scan = yield from scan_recent(shards, codec, None)
    entries = {letter.entry for letter in scan.letters if selection.lets_through(letter)}
    entries.update(letter.entry for letter in matches)
    refs = {letter.entry: make_ref(letter) for letter in (*scan.letters, *matches)}
    return DeadSteps(refs.values(), entries, is_complete=not scan.has_more, has_all_groups=True)


def find_deleted(
    prefix: str, codec: Codec, ids: set[str], cursor: str = NO_ENTRY
) -> Flow[set[str]]:
    """Return which of some failures were deleted, given that none has an entry up to `cursor`."""
    deleted = yield from _remove_redriven(prefix, ids)
    has_more = True
    while deleted and has_more:  # A redriven failure may have been dead-lettered again meanwhile.
        letters, has_more = yield from read_after(prefix, codec, cursor)
        deleted -= {letter.message.id for letter in letters}
        cursor = letters[-1].entry if letters else cursor
    return (yield from _remove_redriven(prefix, deleted))  # Or it was redriven during that scan.


def describe_orphans(orphans: Collection[DeadLetterRef]) -> str:
    """Say how many steps lack a failure that holds them back, and a record of its redrive."""
    if not orphans:
        return ""
    group = printable(min(ref.group for ref in orphans))
    return (
        f"{ORPHANS_TEXT} {len(orphans):,}, such as in group {group}. A redrive doesn't wait for"
        " that step: it was deleted, or there is no record that it ran."
    )


class _StepReader:
    """Collects steps in passes over the dead letters, each of which ends after `max_scanned`."""

    def __init__(
        self, shards: Shards, codec: Codec, selection: DeadLetterFilter, max_scanned: float
    ) -> None:
        self.refs: dict[str, DeadLetterRef] = {}
        self.entries: set[str] = set()
        """The selected ones."""
        self.has_follower = False
        self._shards = shards
        self._codec = codec
        self._selection = selection
        self._max_scanned = max_scanned
        self._scanned = 0
        self._first_deaths_ms: dict[int, int] = {}
        """When the earliest selected step of each shard was first dead-lettered."""

    def scan(self, scope: DeadLetterFilter) -> Flow[bool]:
        """Read the newest dead letters in a scope, and return whether those were all."""
        self._scanned = 0
        return all((yield from self._shards.each(partial(self._scan_shard, scope))))

    def search(self, groups: Sequence[str], *, is_forward: bool = False) -> Flow[bool]:
        """Like `scan`, but let Redis find some groups' dead letters, which is much cheaper.

        Without groups, only set `has_follower`. A forward search starts at the selected steps.
        """
        self._scanned = 0
        search = partial(self._search_shard, groups, is_forward=is_forward)
        return all((yield from self._shards.each(search)))

    def _scan_shard(self, scope: DeadLetterFilter, prefix: str) -> Flow[bool]:
        shard = self._shards.number(prefix)
        if scope.entries and all(split_entry(entry)[0] != shard for entry in scope.entries):
            return True
        local = self._selection.in_shard(shard)
        reader = DeadLetterReader(
            prefix, self._codec, scope.in_shard(shard), newest_first=True, with_tracebacks=False
        )
        while reader.has_more and self._scanned <= self._max_scanned:
            self._add((yield from reader.next_page()), shard, local)
            self._scanned += len(reader.entries)
        return not reader.has_more

    def _search_shard(self, groups: Sequence[str], prefix: str, *, is_forward: bool) -> Flow[bool]:
        shard = self._shards.number(prefix)
        if is_forward and shard not in self._first_deaths_ms:
            return True
        local = self._selection.in_shard(shard)
        first = str(self._first_deaths_ms[shard]) if is_forward else "+"
        has_more = True
        while has_more and self._scanned <= self._max_scanned and not self.has_follower:
            searched, last, has_more, rows = yield calls.dead_letters.find_steps(
                prefix, first, groups, newest_first=not is_forward
            )
            first = f"({last.decode()}"
            self._scanned += searched
            if groups:
                self._add(dead_letters_decoder(self._codec)([0, rows]).letters, shard, local)
            elif rows:
                self.has_follower = True
        return not has_more

    def _add(self, letters: Iterable[DeadLetter], shard: int, local: DeadLetterFilter) -> None:
        for letter in letters:
            if letter.reason != "group" and not has_steps(letter.group, letter.message.id):
                continue
            entry = with_shard(letter.entry, shard, self._shards.layout.in_use)
            ref = self.refs[entry] = make_ref(letter)._replace(entry=entry)
            if local.lets_through(letter):
                self.entries.add(entry)
                # Unlike its order, this time outlasts a redrive to the tail.
                first_ms = round((letter.first_died_at or letter.died_at).timestamp() * 1000)
                earliest_ms = self._first_deaths_ms.get(shard, ref.died_ms)
                self._first_deaths_ms[shard] = min(earliest_ms, first_ms, ref.order // 1000)


def _remove_redriven(prefix: str, ids: set[str]) -> Flow[set[str]]:
    remaining = set()
    for chunk in calls.common.chunked(list(ids), calls.common.MAX_LISTED_PER_CALL):
        flags = yield calls.dead_letters.were_redriven(prefix, chunk)
        remaining |= {message_id for message_id, flag in zip(chunk, flags, strict=True) if not flag}
    return remaining


def _may_pass(selected: Sequence[DeadLetterRef], selection: DeadLetterFilter) -> bool:
    """Return whether a redrive of some steps could run one of them without an earlier one."""
    if is_explicit(selection):
        return any(ref.cause_id or ref.expires_ms < math.inf for ref in selected)
    selected_ids = {"", *(ref.message_id for ref in selected)}
    return any(ref.cause_id not in selected_ids for ref in selected)
