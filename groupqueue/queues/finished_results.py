"""Find and delete the results of a shard's finished tasks, for workers and operators."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from django.db import Error

from groupqueue.core.calls import ScriptCall, eviction
from groupqueue.core.calls.eviction import FIRST_CURSOR, FinishedTask
from groupqueue.database.connection_recovery import discard_if_broken
from groupqueue.outbox.backlog import get_outbox_databases


@dataclass
class FinishedResults:
    """The results of one shard. They have no index, so each method scans the server's keys."""

    queue: str
    prefix: str
    perform: Callable[[ScriptCall[Any]], Any]
    outbox_error: Error | None = None
    """Set if the last scan couldn't read the outbox, and so skipped unstarted tasks."""

    def scan(self, cutoff_ms: int) -> Iterator[list[FinishedTask]]:
        """Yield pages of the tasks that had finished by `cutoff_ms`. A page may be empty."""
        self.outbox_error = None
        cursor = FIRST_CURSOR
        while True:
            page = self.perform(eviction.scan_results(self.prefix, cursor, cutoff_ms))
            unsent = self._find_unsent({task.outbox_id for task in page.tasks if task.outbox_id})
            yield [task for task in page.tasks if task.outbox_id not in unsent]
            cursor = page.cursor
            if cursor == FIRST_CURSOR:
                return

    def drop(self, cutoff_ms: int, *, is_eviction: bool) -> Iterator[int]:
        """Delete the results that `scan()` finds, yielding the number deleted by each call."""
        for tasks in self.scan(cutoff_ms):
            if tasks:
                ids = [task.id for task in tasks]
                call = eviction.drop_results(self.prefix, ids, cutoff_ms, is_eviction=is_eviction)
                yield self.perform(call)

    def _find_unsent(self, ids: set[str]) -> set[str]:
        """Return the ids that may have an outbox row."""
        if not ids or self.outbox_error:
            return ids
        unsent: set[str] = set()
        for using in get_outbox_databases(self.queue):
            from groupqueue.outbox import queries  # noqa: PLC0415 - imports models
            from groupqueue.outbox.inbox.transaction import autocommit  # noqa: PLC0415 - likewise

            try:
                with autocommit(using):
                    unsent |= queries.existing_ids(using, ids)
            except Error as error:
                discard_if_broken(using, error)
                self.outbox_error = error
                return ids
        return unsent
