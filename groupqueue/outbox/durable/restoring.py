"""Send the kept rows of groups again, so that their shards store the ones they have lost.

A group is always sent from its first row, and the script skips the messages that the shard has.
Small groups share a call. A large group takes several pages, under a `Marker`, so that a second
loss can't leave a gap between them. *Inherited* rows, which came with a copy of another
environment's database (see provenances.py), are never sent. A group's *tail* is its last kept row.

A `Marker` numbers a sequence of calls, so that the shard notices if it has lost an earlier one.
`Marker.verify()` then raises ServerUnavailable.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.calls.durable import MAX_KEPT_PER_CALL, Controls, Marker, Rest
from groupqueue.exceptions import ServerOutOfMemory, ServerUnavailable
from groupqueue.outbox import queries
from groupqueue.outbox.durable import controls, provenances, state
from groupqueue.outbox.durable.rows import GroupFailure, KeptRows, Listed
from groupqueue.outbox.failures import Failures
from groupqueue.transport.flows import perform_flow

log = logging.getLogger("groupqueue")


class _Context(NamedTuple):
    """What the calls that restore some groups have in common."""

    prefix: str
    marker: Marker
    controls: Controls | None
    """The pauses, stop and rate limits that must be in force before the messages are stored."""
    failures: dict[str, GroupFailure]
    """The groups whose messages were being dead-lettered."""


class Restorer:
    """Restores groups of one queue from one database."""

    def __init__(self, rows: KeptRows) -> None:
        self._rows = rows
        self._failures = Failures(rows.config.name, rows.using, "restore group", rows.check_access)
        self._mirror: KeptRows | None = None
        """The database that has the mirrored controls, or None if they must not be restored."""
        self._provenance: state.Provenance | None = None
        """The database's provenance when the current restore began."""
        self._last_inherited = 0
        """The primary key up to which kept rows came from another database, or 0."""
        self._max_rows = MAX_KEPT_PER_CALL
        """The page size. It is halved when Redis is out of memory, and doubled after a success."""
        self._is_full = False
        """Whether Redis has run out of memory since the last group was restored."""
        self._reported = 0
        """The value of `restored` when it was last logged."""
        self.restored = 0
        """The number of messages that were stored again."""
        self.broken_groups: set[str] = set()
        """The groups that senders are waiting for."""
        self.repaired_groups: set[str] = set()
        """The broken groups that have been restored since."""

    def restore(self, groups: Collection[str], *, is_quick: bool = False) -> Flow[set[str]]:
        """Restore groups, and return those that were skipped because they failed or are inherited.

        If `is_quick` is true, a shard's groups are also skipped unless they fit in one call.
        """
        names = list(groups)
        skipped: set[str] = set()
        yield from self._establish_provenances()

        def restore_shard(prefix: str, indexes: list[int]) -> Flow[Sequence[None]]:
            shard_groups = [names[index] for index in indexes]
            for chunk in calls.common.chunked(shard_groups, MAX_KEPT_PER_CALL):
                if is_quick:
                    yield from self._restore_groups(prefix, chunk, skipped, is_quick=True)
                else:
                    yield from self._restore_despite_failures(prefix, chunk, skipped)
            return [None] * len(indexes)  # The router expects a result for each group.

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
        try:
            return perform_flow(self.restore(groups, is_quick=is_quick), perform)
        finally:
            self.report()

    def report(self) -> None:
        """Log the messages that have been restored since the last report, if any."""
        count = self.restored - self._reported
        self._reported = self.restored
        if count:
            queue = self._rows.config.name
            fields = {"action": "messages_replayed", "queue": queue, "messages": count}
            log.warning("Restored lost messages in queue %r: %d", queue, count, extra=fields)

    def _establish_provenances(self) -> Flow[None]:
        """Find out which rows, and whether the controls, came from another environment."""
        rows = self._rows
        inherited = yield from provenances.establish(rows, provenances.read(rows))
        self._provenance = provenances.read(rows)  # `establish` may have replaced it.
        self._last_inherited = inherited.kept if inherited else 0
        mirror = controls.get_mirror_rows(rows)
        if mirror.using == rows.using:
            mirror_inherited = inherited
        else:
            mirror_inherited = yield from provenances.establish(mirror, provenances.read(mirror))
        self._mirror = None if mirror_inherited else mirror

    def _restore_despite_failures(
        self, prefix: str, groups: Sequence[str], skipped: set[str]
    ) -> Flow[None]:
        """Restore groups. After an error, try fewer, and add any that fails alone to `skipped`."""
        for attempt in self._failures.isolate(groups, skipped):
            with attempt.catch():
                yield from self._restore_groups(prefix, list(attempt.keys), skipped)

    def _restore_groups(
        self, prefix: str, groups: Sequence[str], skipped: set[str], *, is_quick: bool = False
    ) -> Flow[None]:
        """Restore some groups of one shard, and add the groups that are left out to `skipped`."""
        if self._last_inherited:
            skipped.update(self._find_inherited_groups(groups))
            groups = [group for group in groups if group not in skipped]
        # Start the marker before reading any rows, so that it limits their age; see `_send`.
        marker = yield calls.durable.start_marker(prefix)
        # If a dump was loaded while this flow was suspended, any row may now be inherited.
        if provenances.suggests_dump(self._rows, self._provenance, provenances.read(self._rows)):
            raise ServerUnavailable("the database was replaced while messages were being restored")

        # Halve the list until its rows fit in one call, or only one group is left. Paging through
        # many groups at once would make the database sort all of their rows for every page.
        stack = [groups] if groups else []
        while stack:
            chunk = stack.pop()
            listed = self._rows.list_groups(chunk, MAX_KEPT_PER_CALL + 1)
            fits_in_one_call = self._get_page_size(listed) >= len(listed)
            if fits_in_one_call:
                context = self._read_context(prefix, marker, chunk)
                yield from self._send(context, sorted(listed), has_more=False)
            elif is_quick:
                skipped.update(chunk)
            elif len(chunk) > 1:
                middle = len(chunk) // 2
                stack.append(chunk[middle:])
                stack.append(chunk[:middle])
            else:
                context = self._read_context(prefix, marker, chunk)
                yield from self._restore_in_pages(context, chunk[0])

    def _find_inherited_groups(self, groups: Sequence[str]) -> set[str]:
        # Nothing is appended to a group with inherited rows, so its last row is inherited too.
        tails = self._rows.get_tails(groups)
        return {group for group, tail in tails.items() if tail.key <= self._last_inherited}

    def _restore_in_pages(self, context: _Context, group: str) -> Flow[None]:
        """Restore a large group, up to the row that is its tail at this moment.

        In a split brain, another primary may extend the group meanwhile. Some of the new rows may
        sort before the cursor, so sending the others would leave a gap.
        """
        tail = self._rows.get_tails([group]).get(group)
        if tail is None:
            return
        after = None
        previous_page: list[Listed] = []
        while True:
            listed = self._rows.list_group(group, after, MAX_KEPT_PER_CALL + 1)
            size = self._get_page_size(listed)
            has_more = size < len(listed)
            page = [row for row in listed[:size] if row.position <= tail.position]
            if not page:
                # The rows were deleted, or are past the tail. The call may still have to mark the
                # group as complete, and the script only learns the group from a row, so repeat one.
                page = previous_page[-1:]
            yield from self._send(context, page, has_more=has_more)
            if not has_more:
                self._is_full = False
                return
            after = listed[size - 1]
            previous_page = page

    def _get_page_size(self, listed: Sequence[Listed]) -> int:
        return min(queries.get_page_size(listed), self._max_rows)

    def _read_context(self, prefix: str, marker: Marker, groups: Sequence[str]) -> _Context:
        rows = self._rows
        shard = rows.config.shards.number(prefix)
        names = [state.get_name(state.GROUP_FAILURE, group) for group in groups]
        stored = state.read(rows.using, rows.config.name, names)
        failures = {state.get_subject(name): GroupFailure(*value) for name, value in stored.items()}
        mirrored = controls.read_for_groups(self._mirror, shard, groups) if self._mirror else None
        return _Context(prefix, marker, mirrored, failures)

    def _send(self, context: _Context, page: Sequence[Listed], *, has_more: bool) -> Flow[None]:
        """Read the messages of a page, and have the shard store those that it lacks."""
        while True:
            # Read the rows again for every call. The call fails if the marker has expired since its
            # previous step, so a row that was deleted long ago can't be restored.
            messages = self._rows.read(page, context.failures)
            call = calls.durable.restore(
                context.prefix,
                context.marker,
                self._rows.database,
                messages,
                arrival=self._rows.config.arrival,
                rest=self._choose_rest(has_more=has_more),
                controls=context.controls,
            )
            try:
                status, count = yield call
            except ServerOutOfMemory:
                self._is_full = True
                self._max_rows = max(1, len(page) // 2)
                raise
            Marker.verify(status)
            self.restored += count
            # "later" means that the script only promoted due scheduled messages, which go first.
            if status != "later":
                break
        self._max_rows = min(MAX_KEPT_PER_CALL, 2 * self._max_rows)

    def _choose_rest(self, *, has_more: bool) -> Rest:
        """Decide whether a group waits for the rest of its rows before it can be claimed."""
        if not has_more:
            return ""
        # If a group doesn't fit in Redis, only handling its first messages makes room for the rest.
        return "run" if self._is_full else "wait"
