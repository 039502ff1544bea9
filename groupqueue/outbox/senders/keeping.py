"""With DURABLE, keep a sent row or leave it pending. See docs/internals/durability.md."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from django.db import connections

from groupqueue.core.calls.publish import BROKEN, RelayResult
from groupqueue.core.messages import Envelope
from groupqueue.outbox import commit_times, queries
from groupqueue.outbox.durable import origins
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import Accepted, KeptRows
from groupqueue.outbox.pending_rows import Listing, Tail
from groupqueue.outbox.queries import RowInfo
from groupqueue.outbox.senders.disposal import CallBuilder, Disposal, Outcome, Reply
from groupqueue.signals import message_published
from groupqueue.transport.flows import perform_flow
from groupqueue.transport.redis import RedisTransport

MAX_PREDECESSORS = 15
"""The most rows that publishers leave pending in a group."""
MAX_LEFT_BYTES = 16_384
"""The relay reads and sends a pending row again, so moving a larger one at once is cheaper."""


class KeepingDisposal(Disposal):
    """Appends to a group only if its shard has the group's last kept row."""

    needs_tails = True

    def __init__(self, queue: str, using: str, transport: RedisTransport) -> None:
        super().__init__(queue, using, transport)
        self._rows = KeptRows(queue, using)
        self._tails: dict[str, Tail] = {}
        self._predecessors: dict[str, list[str]] | None = None
        """If the page's rows may stay pending, the ids of the rows before them, by group."""

    def choose_rows(self, listing: Listing, own: Mapping[str, Envelope]) -> list[RowInfo]:
        """Return only the commit's own rows if they can stay pending, or else all rows."""
        if not self._may_leave(listing, own):
            return listing.rows
        rows, groups, earlier = [], dict[str, str](), dict[str, list[str]]()
        for row in listing.rows:
            if envelope := own.get(row.message_id):
                rows.append(row)
                groups[row.group_key] = envelope.group
            elif row.group_key in groups:
                return listing.rows
            else:
                earlier.setdefault(row.group_key, []).append(row.message_id)
        if earlier.keys() - groups.keys() or queries.get_page_size(rows) < len(rows):
            return listing.rows
        self._predecessors = {groups[key]: ids for key, ids in earlier.items()}
        return rows

    def prepare(self, listing: Listing, own_ids: Collection[str]) -> set[str]:
        """Note the tails, and return the keys of the groups that have inherited rows."""
        self._tails = listing.tails or {}
        check = origins.check(self._rows, listing.origin, own_ids)
        if not (inherited := perform_flow(check, self._transport.perform)):
            return set()
        kept = {key for key, tail in self._tails.items() if tail.key <= inherited.kept}
        return kept | {row.group_key for row in listing.rows if row.key <= inherited.pending}

    def send(self, prefix: str, build: CallBuilder) -> tuple[RelayResult, str]:  # noqa: ARG002
        """Send rows along with their groups' tails."""
        call = build(get_tail=self._describe_tail, predecessors=self._predecessors)
        return self._transport.perform(call), ""

    def end_page(self) -> None:
        """Move the rows of any further pages."""
        self._predecessors = None

    def dispose(self, reply: Reply) -> Outcome:
        """Keep the rows that the shard has stored, and delete those that it didn't need."""
        result, accepted = reply.result, list[Accepted]()
        previous = {key: tail.position for key, tail in self._tails.items()}
        unsent, rejected_tails = dict[str, str](), set[str]()
        for (position, due_ms), row in sorted(zip(result.kept, reply.rows, strict=True)):
            if not position:
                continue
            key = unsent[row.envelope.id] = queries.get_group_key(row.envelope.group)
            if position == BROKEN:
                rejected_tails.add(self._tails[key].message_id)
            if position < 0:
                continue
            committed_ms = min(reply.committed_ms.get(row.envelope.id, 0), result.now_ms)
            accepted.append(Accepted(row, position, previous.get(key, 0), committed_ms, due_ms))
            previous[key] = position
        kept = {item.row.envelope.id for item in accepted}
        if accepted and not result.may_leave:
            kept = self._rows.keep(accepted)
        for message_id in kept:
            del unsent[message_id]
        sent = [row for row in reply.accepted if row.envelope.id not in unsent]
        queries.delete(self._using, [row for row in sent if row.envelope.id not in kept])
        broken = self._rows.confirm_lost(rejected_tails).values()
        return Outcome(sent, set(unsent.values()), set(broken), are_pending=result.may_leave)

    def restore(self, groups: Collection[str]) -> set[str]:
        """Restore the groups that fit in one call, and return the others."""
        return Restorer(self._rows).restore_now(groups, self._transport.perform, is_quick=True)

    def _may_leave(self, listing: Listing, own: Mapping[str, Envelope]) -> bool:
        counts = Counter(row.group_key for row in listing.rows)
        return not (
            listing.tails is None
            or message_published.receivers
            or self._rows.config.max_group_depth
            or connections[self._using].in_atomic_block  # A TestCase has no relay.
            or max(counts.values(), default=0) > MAX_PREDECESSORS
            or any(row.size > MAX_LEFT_BYTES for row in listing.rows)
            or any(map(commit_times.is_timed, own.values()))
            or not all(tail.joins_last for tail in listing.tails.values())
        )

    def _describe_tail(self, group: str) -> str:
        tail = self._tails.get(queries.get_group_key(group)) if self._tails else None
        return f"{tail.message_id}:{tail.position}" if tail else ""
