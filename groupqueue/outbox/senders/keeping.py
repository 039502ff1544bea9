"""With DURABLE, move a sent row to the kept table. See docs/internals/durability.md."""

from __future__ import annotations

import time
from collections.abc import Collection

from groupqueue.core import calls
from groupqueue.core.calls.publish import RelayResult
from groupqueue.outbox import queries
from groupqueue.outbox.durable import origins
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import Accepted, KeptRows
from groupqueue.outbox.pending_rows import Listing, Tail
from groupqueue.outbox.senders.disposal import CallBuilder, Disposal, Outcome, Reply
from groupqueue.transport.redis import RedisTransport


class KeepingDisposal(Disposal):
    """Appends to a group only if its shard has the group's last kept row."""

    needs_tails = True

    def __init__(self, queue: str, using: str, transport: RedisTransport) -> None:
        super().__init__(queue, using, transport)
        self._rows = KeptRows(queue, using)
        self._tails: dict[str, Tail] = {}

    def prepare(self, listing: Listing, own_ids: Collection[str]) -> set[str]:
        """Note the tails, and return the keys of the groups that have inherited rows."""
        self._tails = listing.tails or {}
        check = origins.check(self._rows, listing.origin, own_ids)
        if not (inherited := calls.run_flow(check, self._transport.perform, time.sleep)):
            return set()
        kept = {key for key, tail in self._tails.items() if tail.key <= inherited.kept}
        return kept | {row.group_key for row in listing.rows if row.key <= inherited.pending}

    def send(self, prefix: str, build: CallBuilder) -> tuple[RelayResult, str]:  # noqa: ARG002
        """Send rows along with their groups' tails."""
        return self._transport.perform(build(get_tail=self._describe_tail)), ""

    def dispose(self, reply: Reply) -> Outcome:
        """Keep the rows that the shard has stored, and delete those that it didn't need."""
        result, accepted = reply.result, list[Accepted]()
        previous = {key: tail.position for key, tail in self._tails.items()}
        unsent, rejected_tails = dict[str, str](), set[str]()
        for (position, due_ms), row in sorted(zip(result.kept, reply.rows, strict=True)):
            if not position:
                continue
            key = unsent[row.envelope.id] = queries.get_group_key(row.envelope.group)
            if position < 0:
                rejected_tails.add(self._tails[key].message_id)
                continue
            committed_ms = min(reply.committed_ms.get(row.envelope.id, 0), result.now_ms)
            accepted.append(Accepted(row, position, previous.get(key, 0), committed_ms, due_ms))
            previous[key] = position
        kept = self._rows.keep(accepted) if accepted else set()
        for message_id in kept:
            del unsent[message_id]
        sent = [row for row in reply.accepted if row.envelope.id not in unsent]
        queries.delete(self._using, [row for row in sent if row.envelope.id not in kept])
        broken = self._rows.confirm_lost(rejected_tails).values()
        return Outcome(sent, set(unsent.values()), set(broken))

    def restore(self, groups: Collection[str]) -> set[str]:
        """Restore the groups that fit in one call, and return the others."""
        return Restorer(self._rows).restore_now(groups, self._transport.perform, is_quick=True)

    def _describe_tail(self, group: str) -> str:
        tail = self._tails.get(queries.get_group_key(group)) if self._tails else None
        return f"{tail.message_id}:{tail.position}" if tail else ""
