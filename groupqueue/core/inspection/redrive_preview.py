"""Work out what a redrive would run, and which failed steps it would leave undone.

A *follower* is a dead letter that never failed itself: `dead_letter_group` set it aside behind a
failed message, its *cause*.
"""

from __future__ import annotations

import datetime
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property
from typing import NamedTuple

from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.generated_groups import is_generated
from groupqueue.core.inspection.dead_letter_ids import split_entry
from groupqueue.core.inspection.dead_letter_reader import read_newest
from groupqueue.core.inspection.dead_letters import (
    DeadLetter,
    DeadLetterFilter,
    get_cause_id,
    get_order,
)
from groupqueue.core.inspection.inactive_message_finder import Query, look_up
from groupqueue.core.inspection.message_status import read_queued_statuses
from groupqueue.core.inspection.partial_reads import SkippedShards
from groupqueue.core.inspection.recent_dead_letters import scan_recent
from groupqueue.core.inspection.stored_messages import get_expiry_ms
from groupqueue.core.shard_router import Shards

MAX_PER_GROUP = 200
MAX_GROUP_CALLS = 30

# A cause in one of these states has either had its effect, or still precedes its followers.
_SETTLED_STATES = ("handled", "waiting", "trying", "retried", "halted")


class RedrivePreview(NamedTuple):
    """The consequences of redriving some dead letters."""

    size: int | None
    """The number of selected dead letters, or None if not all of them were found."""
    names: tuple[tuple[str, int], ...]
    """Their tasks and topics with their numbers, in the order in which they first run."""
    passed: DeadLetter | None
    """An example of a dead letter that stays, although a later one of its group is selected."""
    passed_groups: int
    """The number of groups that have such a dead letter."""
    orphan_groups: int
    """The number of groups with a follower whose cause is gone, and may not have succeeded."""
    followers_left: int
    """The number of followers that stay, although their cause is selected."""
    is_complete: bool
    """Whether all dead letters that may precede the selected ones were read."""
    first_to_expire: DeadLetter | None
    """The selected step with the earliest expiry. It may have none."""

    @property
    def passes_failure(self) -> bool:
        """Whether a step would run without an earlier one that is known to have failed."""
        return bool(self.passed_groups or self.orphan_groups)

    @property
    def summary(self) -> str:
        """The facts that the operator confirms, for `was_shown`. Unknown numbers are "-"."""
        hazards = self.passed_groups + self.orphan_groups if self.is_complete else "-"
        return f"{'-' if self.size is None else self.size} {self.passed_groups} {hazards}"

    def was_shown(self, summary: str) -> bool:
        """Return whether an operator who has confirmed another preview knows enough about this.

        If either scan was incomplete, a cause may only seem to be gone because it's too old to be
        read. In that case, only the failures that are known to be dead letters are compared.
        """
        size, passed, hazards = [*summary.split(" "), "", ""][:3]
        if size != "-" and self.size is not None and size != str(self.size):
            return False
        if hazards.isdecimal() and self.is_complete:
            return self.passed_groups + self.orphan_groups <= float(hazards)
        return not passed.isdecimal() or self.passed_groups <= float(passed)


@dataclass(frozen=True)
class KnownLetters:
    """The newest dead letters of a queue or a group."""

    letters: tuple[DeadLetter, ...]
    total: int
    is_complete: bool
    settled_ids: frozenset[str] = frozenset()
    """The causes that have left the dead letters, and have succeeded or are back in their group."""

    @cached_property
    def by_group(self) -> dict[str, list[DeadLetter]]:
        """The dead letters of each group whose messages depend on each other."""
        groups = defaultdict[str, list[DeadLetter]](list)
        for letter in sorted(self.letters, key=get_order):
            if has_steps(letter.group, letter.message.id):
                groups[letter.group].append(letter)
        return dict(groups)

    def find_followers(self, causes: Iterable[DeadLetter]) -> list[DeadLetter]:
        """Return the followers of some dead letters, and any followers of those.

        The followers of a cause's earlier failure are left out if the first ones may be unknown.
        """
        causes_by_group = defaultdict[str, dict[str, DeadLetter]](dict)
        for cause in causes:
            causes_by_group[cause.group][cause.message.id] = cause
        followers = []
        for group, causes_by_id in causes_by_group.items():
            for letter in self.by_group.get(group, ()):
                own_cause = causes_by_id.get(get_cause_id(letter))
                if own_cause and self._knows_all_between(own_cause, letter):
                    causes_by_id[letter.message.id] = letter
                    followers.append(letter)
        return followers

    def _knows_all_between(self, cause: DeadLetter, follower: DeadLetter) -> bool:
        if self.is_complete or not cause.first_died_at or cause.died_at <= follower.died_at:
            return True
        shard, _entry = split_entry(follower.entry)
        return self._oldest_times[shard] < cause.first_died_at

    @cached_property
    def _oldest_times(self) -> dict[int, datetime.datetime]:
        """When each shard's oldest known letter was dead-lettered."""
        newest_first = sorted(self.letters, key=lambda letter: letter.died_at, reverse=True)
        return {split_entry(letter.entry)[0]: letter.died_at for letter in newest_first}

    def preview(self, selected: Collection[DeadLetter], *, is_exact: bool) -> RedrivePreview:
        """Preview a redrive. `is_exact` says that no other dead letters are selected."""
        ordered = sorted(selected, key=get_order)
        ids = {letter.message.id for letter in ordered}
        last_orders = {letter.group: get_order(letter) for letter in ordered}
        passed: dict[str, DeadLetter] = {}
        orphan_groups = set()
        followers_left = 0
        for group, last_order in last_orders.items():
            letters = self.by_group.get(group, [])
            dead_ids = {letter.message.id for letter in letters}
            for letter in letters:
                cause_id = get_cause_id(letter)
                if letter.message.id in ids:
                    if cause_id and cause_id not in dead_ids and cause_id not in self.settled_ids:
                        orphan_groups.add(group)
                elif get_order(letter) < last_order:
                    passed.setdefault(group, letter)
                elif cause_id in ids:
                    followers_left += 1
        steps = [letter for letter in ordered if has_steps(letter.group, letter.message.id)]
        return RedrivePreview(
            size=len(ordered) if is_exact else None,
            names=tuple(Counter(letter.message.name for letter in ordered).items()),
            passed=next(iter(passed.values()), None),
            passed_groups=len(passed),
            orphan_groups=len(orphan_groups.difference(passed)),
            followers_left=followers_left,
            is_complete=self.is_complete or (is_exact and not steps),
            first_to_expire=min(steps, key=lambda step: get_expiry_ms(step.message), default=None),
        )


def has_steps(group: str, message_id: str = "") -> bool:
    """Return whether the project has named a group, so that its messages depend on each other."""
    return bool(group) and group != message_id and not is_generated(group)


def read_known_letters(
    shards: Shards, codec: Codec, skipped: SkippedShards | None, group: str | None = None
) -> Flow[KnownLetters]:
    """Read the newest dead letters of a group, or else of the queue, with a bounded cost."""
    if group:
        query = Query(group, MAX_PER_GROUP, max_calls=MAX_GROUP_CALLS, sources=["dead"])
        matches = yield from look_up(shards, codec, None, query, skipped)
        letters = matches.dead_letters
        total, is_complete = len(letters), not matches.incomplete
    else:
        letters, total, has_more = yield from scan_recent(shards, codec, skipped)
        is_complete = not has_more
    settled_ids = frozenset[str]()
    if not (skipped or shards.layout.is_changing):  # Otherwise, nothing can be redriven.
        settled_ids = yield from _find_settled_causes(shards, letters)
    return KnownLetters(letters, total, is_complete, settled_ids)


def preview_redrive(
    shards: Shards, codec: Codec, skipped: SkippedShards | None, selection: DeadLetterFilter
) -> Flow[RedrivePreview]:
    """Preview the redrive of the dead letters that match a filter."""
    known = yield from read_known_letters(shards, codec, skipped, selection.group)
    if selection.entries and not known.is_complete:  # They may be older than the known ones.
        limit = len(selection.entries)
        page = yield from read_newest(shards, codec, selection, limit, None, skipped=skipped)
        return known.preview(page.letters, is_exact=True)
    in_shard = cache(selection.in_shard)
    selected = []
    for letter in known.letters:
        shard, entry = split_entry(letter.entry)
        if in_shard(shard).lets_through(replace(letter, entry=entry)):
            selected.append(letter)
    return known.preview(selected, is_exact=known.is_complete)


def _find_settled_causes(shards: Shards, letters: Sequence[DeadLetter]) -> Flow[frozenset[str]]:
    dead_ids = {letter.message.id for letter in letters}
    groups = {get_cause_id(letter): letter.group for letter in letters}
    causes = [(group, key) for key, group in groups.items() if key and key not in dead_ids]
    if not causes:
        return frozenset()
    statuses = yield from shards.run_for_groups(
        [group for group, _id in causes],
        lambda prefix, indexes: read_queued_statuses(prefix, [causes[index] for index in indexes]),
    )
    return frozenset(
        cause_id
        for (_group, cause_id), status in zip(causes, statuses, strict=True)
        if status.state in _SETTLED_STATES
    )
