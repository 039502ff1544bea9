"""Send the kept rows of groups again, so that their shards store the ones they have lost."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.calls.durable import MAX_KEPT_PER_CALL, Controls, Marker
from groupqueue.exceptions import ServerOutOfMemory
from groupqueue.outbox import queries
from groupqueue.outbox.durable import controls, origins, state
from groupqueue.outbox.durable.rows import GroupFailure, KeptRows, Listed
from groupqueue.outbox.failures import Failures
from groupqueue.transport.flows import perform_flow

log = logging.getLogger("groupqueue")


class _Context(NamedTuple):
    """What the calls that restore some groups have in common."""

    prefix: str
    marker: Marker
    controls: Controls | None
    failures: dict[str, GroupFailure]


class Restorer:
    """Restores groups of one queue from one database."""

    def __init__(self, rows: KeptRows) -> None:
        self._rows = rows
        self._failures = Failures(rows.config.name, rows.using, "restore group", rows.check_access)
        self._mirror: KeptRows | None = None
        self._last_inherited = 0
        self._max_rows = MAX_KEPT_PER_CALL
        self._is_full = False
        """Whether Redis has run out of memory since the last group was restored."""
        self._reported = self.restored = 0
        """The number of messages that were stored again."""
        self.broken_groups: set[str] = set()
        """The groups that senders are waiting for."""
        self.repaired_groups: set[str] = set()
        """Those of them that have been restored since."""

    def restore(self, groups: Collection[str], *, is_quick: bool = False) -> Flow[set[str]]:
        """Restore groups, and return those that were skipped because they failed or are inherited.

        If `is_quick` is true, a shard's groups are also skipped unless they fit in one call.
        """
        rows, names, skipped = self._rows, list(groups), set[str]()
        inherited = yield from origins.establish(rows, origins.read(rows))
        self._last_inherited = inherited.kept if inherited else 0
        self._mirror = mirror = controls.get_mirror_rows(rows)
        if mirror.using != rows.using:
            inherited = yield from origins.establish(mirror, origins.read(mirror))
        if inherited:
            self._mirror = None

        def restore_shard(prefix: str, indexes: list[int]) -> Flow[Sequence[None]]:
            for chunk in calls.common.chunked([names[i] for i in indexes], MAX_KEPT_PER_CALL):
                if is_quick:
                    yield from self._restore_groups(prefix, chunk, skipped, is_quick=True)
                    continue
                for attempt in self._failures.isolate(chunk, skipped):
                    with attempt.catch():
                        yield from self._restore_groups(prefix, list(attempt.keys), skipped)
            return [None] * len(indexes)

        yield from rows.config.shards.run_for_groups(names, restore_shard)
        return skipped

    def restore_now(
        self,
        groups: Collection[str],
        perform: Callable[[ScriptCall[Any]], Any],
        *,
        is_quick: bool = False,
    ) -> set[str]:
        """Run `restore` to its end, and report the result."""
        try:
            return perform_flow(self.restore(groups, is_quick=is_quick), perform)
        finally:
            self.report()

    def report(self) -> None:
        """Log the messages that have been restored since the last report, if any."""
        count, self._reported = self.restored - self._reported, self.restored
        if count:
            queue = self._rows.config.name
            fields = {"action": "messages_replayed", "queue": queue, "messages": count}
            log.warning("Restored lost messages in queue %r: %d", queue, count, extra=fields)

    def _restore_groups(
        self, prefix: str, groups: Sequence[str], skipped: set[str], *, is_quick: bool = False
    ) -> Flow[None]:
        if self._last_inherited:  # A group with inherited rows is never extended.
            tails = self._rows.get_tails(groups)
            skipped.update(g for g, tail in tails.items() if tail.key <= self._last_inherited)
            groups = [group for group in groups if group not in skipped]
        marker, pending = Marker(), [groups] if groups else []
        Marker.verify((yield calls.durable.mark(prefix, marker)))
        while pending:
            chunk = pending.pop()
            # Sorting the rows of many groups in SQL would read all of them for every page.
            listed = self._rows.list_groups(chunk, MAX_KEPT_PER_CALL + 1)
            if self._get_page_size(listed) >= len(listed):
                context = self._read_context(prefix, marker, chunk)
                yield from self._send(context, sorted(listed), has_more=False)
            elif is_quick:
                skipped.update(chunk)
            elif len(chunk) > 1:
                pending += [chunk[len(chunk) // 2 :], chunk[: len(chunk) // 2]]
            else:
                yield from self._restore_in_pages(
                    self._read_context(prefix, marker, chunk), chunk[0]
                )

    def _restore_in_pages(self, context: _Context, group: str) -> Flow[None]:
        # Another primary may extend the group meanwhile, with rows that sort before the cursor.
        tail, after, page = self._rows.get_tails([group]).get(group), None, list[Listed]()
        while tail:
            listed = self._rows.list_group(group, after, MAX_KEPT_PER_CALL + 1)
            size = self._get_page_size(listed)
            has_more, previous = size < len(listed), page[-1:]
            # Every call needs a row, which tells the script what group is meant.
            page = [row for row in listed[:size] if row.position <= tail.position] or previous
            yield from self._send(context, page, has_more=has_more)
            if not has_more:
                self._is_full = False
                return
            after = listed[size - 1]

    def _get_page_size(self, listed: Sequence[Listed]) -> int:
        return min(queries.get_page_size(listed), self._max_rows)

    def _read_context(self, prefix: str, marker: Marker, groups: Sequence[str]) -> _Context:
        rows, shard = self._rows, self._rows.config.shards.number(prefix)
        names = [state.get_name(state.GROUP_FAILURE, group) for group in groups]
        stored = state.read(rows.using, rows.config.name, names)
        failures = {state.get_subject(name): GroupFailure(*value) for name, value in stored.items()}
        mirrored = controls.read_for_groups(self._mirror, shard, groups) if self._mirror else None
        return _Context(prefix, marker, mirrored, failures)

    def _send(self, context: _Context, page: Sequence[Listed], *, has_more: bool) -> Flow[None]:
        status, arrival = "later", self._rows.config.arrival
        while status == "later":
            # Read after the marker's last step, so that the marker also limits the rows' age.
            messages = self._rows.read(page, context.failures)
            call = calls.durable.restore(
                context.prefix,
                context.marker,
                self._rows.database,
                messages,
                arrival=arrival,
                # If a group doesn't fit, only handling its first messages makes room for the rest.
                rest="" if not has_more else "run" if self._is_full else "wait",
                controls=context.controls,
            )
            try:
                status, count = yield call
            except ServerOutOfMemory:
                self._is_full, self._max_rows = True, max(1, len(page) // 2)
                raise
            Marker.verify(status)
            self.restored += count
        self._max_rows = min(MAX_KEPT_PER_CALL, 2 * self._max_rows)
