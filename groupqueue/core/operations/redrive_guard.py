"""Keep a slow redrive from passing an earlier step that fails again in the meantime."""

from __future__ import annotations

from collections.abc import Sequence

from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.dead_letter_ids import NO_ENTRY, parse_cutoff
from groupqueue.core.inspection.dead_letter_reader import DeadLetterRef
from groupqueue.core.inspection.dead_letters import get_order
from groupqueue.core.inspection.recent_dead_letters import read_after
from groupqueue.core.inspection.redrive_preview import has_steps


class RedriveGuard:
    """Watches for redriven messages that are dead-lettered again after a cutoff."""

    def __init__(self, codec: Codec, cutoff: str, *, to_tail: bool) -> None:
        self.left_out: set[str] = set()
        """The groups whose remaining dead letters mustn't be redriven."""
        self._codec = codec
        self._to_tail = to_tail
        self._cursors = parse_cutoff(cutoff)
        self._failed_orders: dict[str, int] = {}
        """The lowest order of each group's messages that have failed again."""

    def check(self, prefix: str, shard: int, refs: Sequence[DeadLetterRef]) -> Flow[set[str]]:
        """Return the groups to leave out of the dead letters that are about to be redriven."""
        steps = [ref for ref in refs if has_steps(ref.group, ref.message_id)]
        if steps:
            yield from self._read_failures(prefix, shard)
        self.left_out.update(ref.group for ref in steps if self._would_pass_failure(ref))
        return {ref.group for ref in steps if ref.group in self.left_out}

    def _read_failures(self, prefix: str, shard: int) -> Flow[None]:
        has_more = True
        while has_more:
            after = self._cursors.get(shard, NO_ENTRY)
            page, has_more = yield from read_after(prefix, self._codec, after)
            for letter in page:
                self._cursors[shard] = letter.entry
                if letter.redriven:  # Any other message came after all of the selected ones.
                    order = self._failed_orders.get(letter.group, get_order(letter))
                    self._failed_orders[letter.group] = min(order, get_order(letter))

    def _would_pass_failure(self, ref: DeadLetterRef) -> bool:
        if ref.group not in self._failed_orders:
            return False
        if self._to_tail:  # That gives up the order, but a follower still needs its cause.
            return ref.is_follower
        return self._failed_orders[ref.group] < ref.order
