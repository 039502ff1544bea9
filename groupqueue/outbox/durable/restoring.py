"""Send the kept rows of groups again, so that their shards store the ones they have lost."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.calls.durable import Marker
from groupqueue.outbox import queries
from groupqueue.outbox.durable.rows import KeptRows, Listed

log = logging.getLogger("groupqueue")


class Restorer:
    """Restores groups of one queue from one database."""

    def __init__(self, rows: KeptRows) -> None:
        self._rows = rows
        self._reported = self.restored = 0
        """The number of messages that were stored again."""
        self.broken_groups: set[str] = set()
        """The groups that senders are waiting for. Restoring a group removes it."""

    def restore(self, groups: Collection[str], *, is_quick: bool = False) -> Flow[set[str]]:
        """Restore groups, and return those that were skipped.

        If `is_quick` is true, a shard's groups are skipped unless they fit in one call.
        """
        names, skipped = list(groups), set[str]()

        def restore_shard(prefix: str, indexes: list[int]) -> Flow[Sequence[None]]:
            marker = Marker()
            Marker.verify((yield calls.durable.mark(prefix, marker)))
            local = [names[index] for index in indexes]
            pending = list(calls.common.chunked(local, calls.durable.MAX_KEPT_PER_CALL))[::-1]
            while pending:
                chunk = pending.pop()
                # Sorting the rows of many groups in SQL would read all of them for every page.
                listed = self._rows.list_groups(chunk, calls.durable.MAX_KEPT_PER_CALL + 1)
                if queries.get_page_size(listed) >= len(listed):
                    yield from self._send(prefix, marker, sorted(listed), has_more=False)
                elif is_quick:
                    skipped.update(chunk)
                elif len(chunk) > 1:
                    pending += [chunk[len(chunk) // 2 :], chunk[: len(chunk) // 2]]
                else:
                    yield from self._restore_in_pages(prefix, marker, chunk[0])
            self.broken_groups.difference_update(local)
            return [None] * len(indexes)

        yield from self._rows.config.shards.run_for_groups(names, restore_shard)
        return skipped

    def restore_now(
        self,
        groups: Collection[str],
        perform: Callable[[ScriptCall[Any]], Any],
        *,
        is_quick: bool = False,
    ) -> set[str]:
        """Run `restore` to its end, and report the result."""
        skipped = calls.run_flow(self.restore(groups, is_quick=is_quick), perform, time.sleep)
        self.report()
        return skipped

    def report(self) -> None:
        """Log the messages that have been restored since the last report, if any."""
        count, self._reported = self.restored - self._reported, self.restored
        if count:
            queue = self._rows.config.name
            fields = {"action": "messages_replayed", "queue": queue, "messages": count}
            log.warning("Restored lost messages in queue %r: %d", queue, count, extra=fields)

    def _restore_in_pages(self, prefix: str, marker: Marker, group: str) -> Flow[None]:
        # Another primary may extend the group meanwhile, with rows that sort before the cursor.
        tail, after = self._rows.get_tail(group), None
        while tail:
            listed = self._rows.list_group(
                group, tail[1], after, calls.durable.MAX_KEPT_PER_CALL + 1
            )
            page = listed[: queries.get_page_size(listed)]
            yield from self._send(prefix, marker, page, has_more=len(page) < len(listed))
            if len(page) == len(listed):
                return
            after = page[-1]

    def _send(
        self, prefix: str, marker: Marker, page: Sequence[Listed], *, has_more: bool
    ) -> Flow[None]:
        status, arrival = "later", self._rows.config.arrival
        while status == "later":
            # Read after the marker's last step, so that the marker also limits the rows' age.
            messages = self._rows.read(page)
            status, count = yield calls.durable.restore(
                prefix, marker, self._rows.database, messages, arrival=arrival, has_more=has_more
            )
            Marker.verify(status)
            self.restored += count
