"""Work out how a redrive or deletion affects the other steps among the dead letters.

See redrive_guard.py for the terms *follower* and *cause*.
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
from groupqueue.core.inspection.dead_letters import ALL_DEAD_LETTERS, DeadLetter, DeadLetterFilter
from groupqueue.core.inspection.recent_dead_letters import read_after, scan_recent
from groupqueue.core.operations.redrive_guard import find_left, is_explicit
from groupqueue.core.shard_router import Shards
from groupqueue.core.text_formatting import printable

ORPHANS_TEXT = (
    "Steps that run without their failed step, because it was deleted instead of redriven:"
)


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
    """

    def __init__(
        self, refs: Iterable[DeadLetterRef], entries: Collection[str], *, is_complete: bool
    ) -> None:
        self.is_complete = is_complete
        self.selected = defaultdict[str, list[DeadLetterRef]](list)
        self.others = defaultdict[str, list[DeadLetterRef]](list)
        self.other_set_aside = 0
        """How many unselected dead letters have the reason "group", even if they aren't steps."""
        self._newest_entries: dict[int, str] = {}
        for ref in refs:
            shard, entry = split_entry(ref.entry)
            newest = self._newest_entries.get(shard, NO_ENTRY)
            self._newest_entries[shard] = max(newest, entry, key=entry_sort_key)
            is_selected = ref.entry in entries
            self.other_set_aside += ref.reason == "group" and not is_selected
            if has_steps(ref.group, ref.message_id):
                (self.selected if is_selected else self.others)[ref.group].append(ref)

    def find_waiting(self) -> list[DeadLetterRef]:
        """Return the followers that aren't selected, but wait for a selected step."""
        waiting = []
        for group, selected in self.selected.items():
            if others := self.others.get(group):
                left_anyway = set(find_left(others, (), now_ms=0))
                held = find_left(others, selected, now_ms=0)
                waiting += [ref for ref in held if ref not in left_anyway]
        return waiting

    def find_held(self, now_ms: float) -> list[DeadLetterRef]:
        """Return the selected steps that a `RedriveGuard` leaves."""
        return [
            ref
            for group, selected in self.selected.items()
            for ref in find_left(selected, self.others.get(group, ()), now_ms)
        ]

    def find_passing(self, now_ms: float) -> Passing:
        """Return the selected steps that are only redriven if the operator picks their entries."""
        waiting = self.find_held(now_ms=0)
        left_anyway = {
            ref for refs in self.selected.values() for ref in find_left(refs, (), now_ms=0)
        }
        held_by_expiry = set(self.find_held(now_ms)).difference(waiting)
        return Passing(
            followers=[ref for ref in waiting if ref not in left_anyway],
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
        """Return those of some followers whose cause was deleted instead of redriven."""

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
) -> Flow[DeadSteps]:
    """Read all dead letters or, if there are more than `max_scanned`, the newest.

    With `only_passing`, the result may be empty if a redrive can't run a step without another.
    """
    yield from validate_filter(shards, selection)
    refs: dict[str, DeadLetterRef] = {}
    entries: set[str] = set()
    scanned: set[tuple[int, str]] = set()

    def scan(prefix: str, scope: DeadLetterFilter) -> Flow[bool]:
        shard, shard_count = shards.number(prefix), shards.layout.in_use
        local = selection.in_shard(shard)
        reader = DeadLetterReader(
            prefix, codec, scope.in_shard(shard), newest_first=True, with_tracebacks=False
        )
        while reader.has_more and len(scanned) <= max_scanned:
            for letter in (yield from reader.next_page()):
                entry = with_shard(letter.entry, shard, shard_count)
                refs[entry] = make_ref(letter)._replace(entry=entry)
                if local.lets_through(letter):
                    entries.add(entry)
            scanned.update((shard, entry) for entry in reader.entries)
        return not reader.has_more

    if selection.entries or selection.since:  # These are found without a scan of the whole stream.
        is_complete = all((yield from shards.each(partial(scan, scope=selection))))
        steps = [ref for ref in refs.values() if has_steps(ref.group, ref.message_id)]
        if not steps or (only_passing and not _may_pass(steps, selection)):
            return DeadSteps((), (), is_complete=is_complete)
    is_complete = all((yield from shards.each(partial(scan, scope=ALL_DEAD_LETTERS))))
    is_complete &= not shards.layout.is_changing  # A group's dead letters may be on the move.
    return DeadSteps(refs.values(), entries, is_complete=is_complete)


def sample_dead_steps(
    shards: Shards, codec: Codec, selection: DeadLetterFilter, matches: Sequence[DeadLetter]
) -> Flow[DeadSteps]:
    """Add the dead letters that the summary of errors covers to a filter's known matches."""
    scan = yield from scan_recent(shards, codec, None)
    entries = {letter.entry for letter in scan.letters if selection.lets_through(letter)}
    entries.update(letter.entry for letter in matches)
    refs = {letter.entry: make_ref(letter) for letter in (*scan.letters, *matches)}
    return DeadSteps(refs.values(), entries, is_complete=not scan.has_more)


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
    """Say how many steps a redrive runs although their failure was deleted, if any."""
    if not orphans:
        return ""
    group = printable(min(ref.group for ref in orphans))
    return f"{ORPHANS_TEXT} {len(orphans):,}, such as in group {group}."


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
