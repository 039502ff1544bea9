"""Keep a redrive from running a step while the failure that it waited for is a dead letter.

These terms apply wherever dead letters are steps:

- A *follower* is a dead letter that never failed itself: `dead_letter_group` set it aside behind a
  failed message, its *cause*.
- A selected dead letter is *held* if a redrive must not move it: it waits for a step that stays a
  dead letter, or it has expired and others wait for it. Results report these as `left`.
- A *passing* step would be held, but is redriven because the operator has picked its entry.
- An *orphan* is a follower whose cause is neither a dead letter nor recorded as redriven.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.generated_groups import has_steps
from groupqueue.core.inspection.dead_letter_ids import NO_ENTRY
from groupqueue.core.inspection.dead_letter_reader import DeadLetterRef, make_ref, split_by_group
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.recent_dead_letters import read_after
from groupqueue.core.text_formatting import printable

LEFT_TEXT = "Dead letters left, because they wait for an earlier step:"


def is_explicit(selection: DeadLetterFilter) -> bool:
    """Return whether the operator has picked a filter's entries; see `RedriveGuard`."""
    return bool(selection.entries) and not selection.cutoff


class RedriveGuard:
    """Decides which dead letters of one shard a redrive must leave.

    It reads all of the shard's dead letters when it first meets a follower, and then only new ones.

    Args:
        codec: The queue's codec.
        selection: The redrive's filter. Entries without a cutoff are the operator's own choice, so
            only a new failure holds them back. The admin adds a cutoff to entries that it chose.
        newest_entry: The shard's newest dead letter when the redrive was requested.
        left: Collects the dead letters that are held.
    """

    def __init__(
        self, codec: Codec, selection: DeadLetterFilter, newest_entry: str, left: set[DeadLetterRef]
    ) -> None:
        self._codec = codec
        self._is_explicit = is_explicit(selection)
        self._staying = defaultdict[str, dict[str, DeadLetterRef]](dict)
        """The dead letters that haven't been admitted, by group and message id."""
        self.cursor = newest_entry if self._is_explicit else NO_ENTRY
        """The last entry that was read."""
        self.now_ms = 0
        """The shard's time when an expiry was last checked."""
        self._left = left

    def admit(self, prefix: str, refs: Sequence[DeadLetterRef]) -> Flow[list[DeadLetterRef]]:
        """Return the dead letters that may be redriven together, and add the others to `left`."""
        now_ms = 0  # Nothing has expired by then.
        if not self._is_explicit and any(ref.expires_ms < math.inf for ref in refs):
            now_ms, *_ = yield calls.inspection.trend(prefix, minutes=1, last=0, decode=list)
            self.now_ms = now_ms
        if any(ref.cause_id or ref.expires_ms <= now_ms for ref in refs):
            yield from self._read_new(prefix)
        admitted = []
        for group, selected in split_by_group(refs).items():
            admitted += self._admit_group(self._staying[group], selected, now_ms)
        return admitted

    def leave(self, refs: Iterable[DeadLetterRef]) -> None:
        """Record that some dead letters stay, so that they hold back their groups' later steps."""
        for ref in refs:
            self._staying[ref.group][ref.message_id] = ref
            self._left.add(ref)

    def _admit_group(
        self, staying: dict[str, DeadLetterRef], selected: list[DeadLetterRef], now_ms: int
    ) -> list[DeadLetterRef]:
        # A message with a newer entry was redriven by someone else, and has failed again.
        selected = [ref for ref in selected if staying.get(ref.message_id, ref).entry == ref.entry]
        for ref in selected:
            staying.pop(ref.message_id, None)
        self.leave(find_held(selected, staying.values(), now_ms))
        if any(ref.cause_id for ref in selected):  # A redrive to the tail keeps the given order.
            selected.sort(key=attrgetter("order"))
        return [ref for ref in selected if ref not in self._left]

    def _read_new(self, prefix: str) -> Flow[None]:
        has_more = True
        while has_more:
            page, has_more = yield from read_after(prefix, self._codec, self.cursor)
            for letter in page:
                self.cursor = letter.entry
                if has_steps(letter.group, letter.message.id):
                    self._staying[letter.group][letter.message.id] = make_ref(letter)


def find_held(
    selected: Collection[DeadLetterRef], others: Collection[DeadLetterRef], now_ms: float
) -> list[DeadLetterRef]:
    """Return those of a group's selected dead letters that must stay as long as the others do.

    So must a step that others wait for if it has expired by `now_ms`: a worker would drop it.
    """
    refs = sorted((*selected, *others), key=attrgetter("order"))
    selected_ids = {ref.message_id for ref in selected}
    expired = _find_expired(refs, now_ms)
    unvisited = {ref.message_id: ref for ref in refs}
    blocked_causes = {ref.message_id for ref in others}
    last_death_ms = 0  # Among the earlier dead letters that stay.
    held = []
    for ref in refs:
        unvisited.pop(ref.message_id, None)
        must_stay = ref in expired
        if ref.cause_id:
            # A cause that failed again after a redrive to the tail has lost its place.
            later_cause = unvisited.get(ref.cause_id)
            overtakes_cause = later_cause is not None and later_cause.died_ms > ref.died_ms
            # An order is the time of the first dead-lettering. Older failures are unrelated.
            passes_new_failure = last_death_ms >= ref.order // 1000
            must_stay |= ref.cause_id in blocked_causes or overtakes_cause or passes_new_failure
        if ref.message_id in selected_ids:
            if not must_stay:
                continue
            held.append(ref)
        blocked_causes.update((ref.message_id, ref.cause_id))
        last_death_ms = max(last_death_ms, ref.died_ms)
    return held


def describe_left(left: Collection[DeadLetterRef], now_ms: float) -> str:
    """Say how many dead letters a redrive has left, and what to do about them."""
    text = (
        f"{LEFT_TEXT} {len(left):,}, such as in group"
        f" {printable(min(ref.group for ref in left))}. Redrive them along with that step, or after"
        " it has run. To run them without it, delete it first, or select their entries."
    )
    if expired := sum(not ref.cause_id or ref.expires_ms <= now_ms for ref in left):
        text += f" Of those, {expired:,} expired, and can only be run again or deleted."
    return text


def _find_expired(refs: Sequence[DeadLetterRef], now_ms: float) -> set[DeadLetterRef]:
    """Return the expired steps that others wait for, given a group's dead letters in order."""
    cause_ids = {ref.cause_id for ref in refs}
    expired = set()
    later_cause_ids = set()  # Of the later followers that can still run.
    next_death_ms = math.inf  # When the first of those was set aside.
    for ref in reversed(refs):
        if ref.expires_ms <= now_ms:
            is_waited_for = ref.cause_id in later_cause_ids or ref.died_ms >= next_death_ms
            if is_waited_for or ref.message_id in cause_ids:
                expired.add(ref)
        elif ref.cause_id:
            later_cause_ids.add(ref.cause_id)
            next_death_ms = ref.order // 1000
    return expired
