"""Hold a copy of a shard's journal until a transaction commits, in case Redis loses the original.

By the time of the commit, the copy may be out of date. A copied change is therefore only applied if
nothing newer has changed its row.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from groupqueue.core.calls.common import chunked
from groupqueue.core.calls.durable import Change
from groupqueue.outbox import queries
from groupqueue.outbox.durable import journal
from groupqueue.outbox.durable.rows import KeptRows

_copies: weakref.WeakValueDictionary[tuple[BaseDatabaseWrapper, str], JournalCopy] = (
    weakref.WeakValueDictionary()
)
"""By connection and shard prefix. An entry vanishes with its transaction's commit hooks."""


class JournalCopy:
    """The changes that a transaction's actions have seen in one shard's journal.

    The actions share a copy, so that the first one's commit hook knows about the later actions.
    """

    def __init__(self, rows: KeptRows) -> None:
        self._rows = rows
        self._changes: dict[Change, None] = {}
        """The changes that have yet to be applied, oldest first and without repetitions."""

    def add(self, changes: Iterable[Change]) -> None:
        """Append the changes that the copy doesn't have yet."""
        self._changes.update(dict.fromkeys(changes))

    def apply(self) -> set[str]:
        """Apply the changes, and return the ids of the messages that wait for a pending row."""
        pending_ids: set[str] = set()
        for chunk in chunked(list(self._changes), queries.MAX_BATCH_ROWS):
            pending_ids |= journal.apply_changes(self._rows, self._omit_outdated(chunk)).pending
        self._changes = {
            change: None for change in self._changes if change.message_id in pending_ids
        }
        return pending_ids

    def _omit_outdated(self, changes: Sequence[Change]) -> list[Change]:
        ids = {change.message_id for change in changes}
        changed_us = dict(self._rows.find(ids, "message_id, changed_us"))
        current = []
        for change in changes:
            if change.kind == journal.GROUP_FAILED:
                is_outdated = self._is_group_failure_outdated(change)
            else:
                is_outdated = changed_us.get(change.message_id, 0) > change.time_us
            if not is_outdated:
                current.append(change)
        return current

    def _is_group_failure_outdated(self, change: Change) -> bool:
        rows = self._rows
        head_id, _group = journal.parse_group_failure(change)
        if not head_id:
            return False
        # A failure that has ended isn't stored. However, its head's dead letter is journalled after
        # the failure, so a head that has changed or finished shows that the failure was applied.
        if rows.find_pending([head_id]):  # Look here first, in case the row is being kept.
            return False
        kept = rows.find([head_id], "changed_us")
        return all(head_changed_us > change.time_us for (head_changed_us,) in kept)


def get_journal_copy(rows: KeptRows, prefix: str) -> JournalCopy:
    """Return the open transaction's copy for a shard. The caller must hold it until the commit."""
    return _copies.setdefault((connections[rows.using], prefix), JournalCopy(rows))
