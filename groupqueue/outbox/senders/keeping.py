"""With DURABLE, keep a sent row or leave it pending. See docs/internals/durability.md.

The shard gives each message a *position*. To *keep* a row is to move it from the outbox to the kept
rows, along with that position. A group's last kept row is its *tail*. Each call names its groups'
tails, and if the shard has lost a tail, the group is *broken* and must be restored first.

Most messages finish within moments, so a publisher usually saves the move and *leaves* its sent
rows pending. For the group's next publisher, those rows are *predecessors*: it doesn't send them
again, but passes their ids so that the shard can verify that it has them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from django.db import connections

from groupqueue.core.calls.publish import BROKEN, NOT_STORED, OUTDATED, RelayResult
from groupqueue.core.generated_groups import CONCURRENCY_PREFIX
from groupqueue.core.messages import Envelope
from groupqueue.outbox import commit_times, queries
from groupqueue.outbox.durable import provenances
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
MAX_UNORDERED_ROWS = 200
"""The same for the group of a task's `concurrency`, whose rows are listed but not verified."""
MAX_LEFT_BYTES = 16_384
"""The relay reads and sends a pending row again, so moving a larger one at once is cheaper."""


class KeepingDisposal(Disposal):
    """Appends to a group only if its shard has the group's last kept row."""

    needs_tails = True

    def __init__(self, queue: str, using: str, transport: RedisTransport) -> None:
        super().__init__(queue, using, transport)
        self._rows = KeptRows(queue, using)
        self._tails: dict[str, Tail] = {}
        """The tails of the current page's groups, by group key."""
        self._predecessors: dict[str, list[str]] | None = None
        """If the page's rows may stay pending, the ids of the rows before them, by group."""

    def choose_rows(self, listing: Listing, own: Mapping[str, Envelope]) -> Listing:
        """Return the commit's rows and their predecessors if they can stay pending, or all rows."""
        relevant = _omit_unordered_rows(listing, own)
        if not self._may_leave(relevant, own):
            return listing
        own_rows = [row for row in relevant.rows if row.message_id in own]
        if queries.get_page_size(own_rows) < len(own_rows):  # Predecessors apply to one page.
            return listing
        predecessors = _find_predecessors(relevant.rows, own)
        if predecessors is None:
            return listing
        return listing._replace(rows=own_rows, predecessors=predecessors)

    def prepare(self, listing: Listing, own_ids: Collection[str]) -> set[str]:
        """Note the tails and predecessors. Return the keys of the groups with inherited rows.

        An *inherited* row came with a copy of another database. Its group waits for an operator.
        """
        self._tails = listing.tails or {}
        self._predecessors = listing.predecessors
        # This stores which environment the rows belong to, if that is new. For a copied database,
        # its result has the last inherited primary key of the kept rows and of the pending rows.
        flow = provenances.establish(self._rows, listing.provenance, own_ids)
        inherited = perform_flow(flow, self._transport.perform)
        if not inherited:
            return set()
        with_kept_rows = {
            group_key for group_key, tail in self._tails.items() if tail.key <= inherited.kept
        }
        with_pending_rows = {row.group_key for row in listing.rows if row.key <= inherited.pending}
        return with_kept_rows | with_pending_rows

    def send(self, prefix: str, build: CallBuilder) -> tuple[RelayResult, str]:  # noqa: ARG002
        """Send rows along with their groups' tails."""
        call = build(get_tail=self._describe_tail, predecessors=self._predecessors)
        return self._transport.perform(call), ""

    def dispose(self, reply: Reply) -> Outcome:
        """Keep the rows that the shard has stored, and delete those that it didn't need.

        If a row could not be appended to its group, the group is returned as outdated. It is also
        returned as broken if the shard has lost its tail, which is its last kept row.
        """
        durable_ids = self._keep_or_leave(reply)  # Messages that are both in Redis and in a row.
        unneeded_ids = set()  # Messages such as duplicates, whose rows can be deleted.
        outdated_keys = set()  # Groups that must be listed and sent again.
        missing_tail_ids = set()  # The message ids of the tails that the shard doesn't have.
        undecided = self._find_undecided_duplicates(reply)
        for (position, _due_ms), row in zip(reply.result.kept, reply.rows, strict=True):
            if position == NOT_STORED and row.envelope.id not in undecided:
                unneeded_ids.add(row.envelope.id)
                continue
            if row.envelope.id in durable_ids:
                continue
            # The shard lacks earlier messages, or another sender has extended the tail first, or a
            # duplicate's original has yet to be kept.
            group_key = queries.get_group_key(row.envelope.group)
            outdated_keys.add(group_key)
            if position == BROKEN:
                missing_tail_ids.add(self._tails[group_key].message_id)

        sent_ids = durable_ids | unneeded_ids
        sent = [row for row in reply.accepted if row.envelope.id in sent_ids]
        unneeded = [row for row in sent if row.envelope.id in unneeded_ids]
        queries.delete(self._using, unneeded)

        # A missing tail may just have finished. It was only lost if its row still exists.
        groups_by_lost_id = self._rows.confirm_lost(missing_tail_ids)
        broken = set(groups_by_lost_id.values())
        return Outcome(
            sent,
            outdated_keys,
            broken,
            are_pending=reply.result.may_leave,
            needed=undecided.values(),
        )

    def restore(self, groups: Collection[str]) -> set[str]:
        """Restore the groups that fit in one call, and return the others."""
        return Restorer(self._rows).restore_now(groups, self._transport.perform, is_quick=True)

    def _keep_or_leave(self, reply: Reply) -> set[str]:
        """Keep the stored rows unless they may stay pending. Return the ids that succeeded."""
        stored = self._get_stored(reply)
        if not stored:
            return set()
        if reply.result.may_leave:
            return {item.row.envelope.id for item in stored}
        return self._rows.keep(stored)

    def _find_undecided_duplicates(self, reply: Reply) -> dict[str, str]:
        """Map the id of each duplicate whose original is pending to that original's group key.

        After a loss, such a pair could be sent in the other order, and both rows would be deleted.
        """
        originals = reply.result.duplicates
        if not originals:
            return {}
        rows = queries.find(self._using, set(originals.values()), "message_id, group_key, refused")
        pending = {message_id: key for message_id, key, rejection in rows if not rejection}
        # An original may wait indefinitely for room in its group, and its duplicates would pile up.
        full_ids = {reply.rows[index].envelope.id for index in reply.result.full}
        return {
            reply.rows[index].envelope.id: pending[original_id]
            for index, original_id in originals.items()
            if original_id in pending and original_id not in full_ids
        }

    def _get_stored(self, reply: Reply) -> list[Accepted]:
        """Return the rows that the shard has given a position, each linked to the one before it."""
        result = reply.result
        last_positions = {key: tail.position for key, tail in self._tails.items()}
        stored = []
        # `result.kept` has a (position, due_ms) for each row.
        by_position = sorted(zip(result.kept, reply.rows, strict=True))
        for (position, due_ms), row in by_position:
            if position in (NOT_STORED, BROKEN, OUTDATED):
                continue
            group_key = queries.get_group_key(row.envelope.group)
            previous = last_positions.get(group_key, 0)
            # Like the script, treat a commit time in the shard's future as its current time.
            committed_ms = min(reply.committed_ms.get(row.envelope.id, 0), result.now_ms)
            stored.append(Accepted(row, position, previous, committed_ms, due_ms))
            last_positions[group_key] = position
        return stored

    def _may_leave(self, listing: Listing, own: Mapping[str, Envelope]) -> bool:
        """Return whether the commit's rows may stay pending after they have been sent."""
        rows_per_group = Counter(row.group_key for row in listing.rows)
        return (
            # Predecessors are verified against the tails, so both must come from one listing.
            listing.tails is not None
            # The relay would send the signal again when it takes the row out of the outbox.
            and not message_published.receivers
            # Sending the row again after a loss could find its group full.
            and not self._rows.config.max_group_depth
            # Only a TestCase sends inside a transaction, and it has no relay.
            and not connections[self._using].in_atomic_block
            # Every later sender of a group lists and verifies its pending rows.
            and max(rows_per_group.values(), default=0) <= MAX_PREDECESSORS
            # The relay would have to read and send a large row again.
            and all(row.size <= MAX_LEFT_BYTES for row in listing.rows)
            # Sending the row again would evaluate its delay, expiry or dedup key again.
            and not any(commit_times.is_timed(envelope) for envelope in own.values())
            # A scheduled kept row could become due, and be restored ahead of the pending row.
            and all(tail.joins_last for tail in listing.tails.values())
        )

    def _describe_tail(self, group: str) -> str:
        """Return a group's tail as the script expects it, or an empty string if it has none."""
        if not self._tails:  # Saves computing the group key.
            return ""
        tail = self._tails.get(queries.get_group_key(group))
        return f"{tail.message_id}:{tail.position}" if tail else ""


def _find_predecessors(
    rows: list[RowInfo], own: Mapping[str, Envelope]
) -> dict[str, list[str]] | None:
    """Return the ids of other transactions' rows, by group name.

    Return None unless each of those rows precedes this commit's own rows in its group.
    """
    own_groups: dict[str, str] = {}  # The group names of the own rows so far, by group key.
    earlier_ids: dict[str, list[str]] = {}
    for row in rows:
        if row.message_id in own:
            own_groups[row.group_key] = own[row.message_id].group
        elif row.group_key in own_groups:
            # Another transaction's later row may have been sent first. After a loss, pending rows
            # are sent by key, which would reverse the two.
            return None
        else:
            earlier_ids.setdefault(row.group_key, []).append(row.message_id)
    predecessors = {}
    for group_key, ids in earlier_ids.items():
        if group_key not in own_groups:  # Another sender has already taken this commit's rows.
            return None
        predecessors[own_groups[group_key]] = ids
    return predecessors


def _omit_unordered_rows(listing: Listing, own: Mapping[str, Envelope]) -> Listing:
    """Remove other transactions' rows and the tails from a listing's unordered groups.

    The group of a task with `concurrency` is unordered. Many processes publish to it at once, and
    none of the task's calls has to wait for another.
    """
    groups = {envelope.group for envelope in own.values()}
    unordered_keys = {
        queries.get_group_key(name) for name in groups if name.startswith(CONCURRENCY_PREFIX)
    }
    if not unordered_keys or listing.tails is None:
        return listing
    # A group with too many pending rows stays in the listing, so that this sender moves them.
    rows_per_group = Counter(row.group_key for row in listing.rows)
    omitted_keys = {key for key in unordered_keys if rows_per_group[key] <= MAX_UNORDERED_ROWS}
    rows = [
        row for row in listing.rows if row.message_id in own or row.group_key not in omitted_keys
    ]
    tails = {key: tail for key, tail in listing.tails.items() if key not in omitted_keys}
    return listing._replace(rows=rows, tails=tails)
