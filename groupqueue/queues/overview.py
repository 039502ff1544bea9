"""The `Queue` methods that list, search and summarise groups."""

from __future__ import annotations

from functools import partial
from uuid import UUID

from groupqueue.core.calls import Flow
from groupqueue.core.identifiers import normalize_id
from groupqueue.core.inspection.cross_shard_pagination import read_held
from groupqueue.core.inspection.error_summary import ErrorOverview, read_errors
from groupqueue.core.inspection.group_ranking import Order, RankedGroups, rank_groups
from groupqueue.core.inspection.halted_group_finder import ALL_HALTED, HaltFilter, find_halted
from groupqueue.core.inspection.message_finder import (
    LONG_PAGES,
    SearchResult,
    find_in_queue,
    find_similar_groups,
)
from groupqueue.core.inspection.snapshot import GroupView, HeldGroups, Snapshot
from groupqueue.core.inspection.snapshot_merging import read_snapshot
from groupqueue.core.inspection.topic_backlog import TopicBacklog, estimate_backlog
from groupqueue.core.inspection.trends import Trend, read_trend
from groupqueue.core.message_validation import validate_group
from groupqueue.queues.base import BaseQueue, validate_page_size


class OverviewMixin(BaseQueue):
    """Read the state of the whole queue."""

    def snapshot(self, *, limit: int = 20) -> Snapshot:
        """Get an overview of the queue.

        This normally takes one round trip, whose cost doesn't depend on the number of groups. If
        hundreds of groups are paused or halted, it may take another round trip for every 2,000 of
        them. Use `blocked_groups` to list all paused and halted groups.

        Args:
            limit: Maximum number of groups in each list, up to 200.

        Returns:
            The tiers, the workers and a sample of the groups in each state.

        Raises:
            InvalidArgument: If `limit` is out of range.
        """
        return self.run(read_snapshot(self.shards, limit, self._skipped))

    async def asnapshot(self, *, limit: int = 20) -> Snapshot:
        """Async version of `snapshot`."""
        return await self.arun(read_snapshot(self.shards, limit, self._skipped))

    def blocked_groups(self, *, cursor: str = "", limit: int = 100) -> HeldGroups:
        """List paused and halted groups, in no particular order.

        A group that stays paused or halted throughout the iteration appears at least once.

        Args:
            cursor: The cursor of the previous page, or an empty string for the first page.
            limit: Approximate page size, 1 to 200.

        Returns:
            A page of groups, which may be empty. The last page has an empty cursor.

        Raises:
            InvalidArgument: If `cursor` or `limit` is invalid.
        """
        return self.run(read_held(self.shards, cursor, validate_page_size(limit), self._skipped))

    async def ablocked_groups(self, *, cursor: str = "", limit: int = 100) -> HeldGroups:
        """Async version of `blocked_groups`."""
        return await self.arun(
            read_held(self.shards, cursor, validate_page_size(limit), self._skipped)
        )

    def halted(self, filter: HaltFilter = ALL_HALTED) -> list[GroupView]:
        """List halted groups.

        Args:
            filter: Selects the groups. Defaults to all halted groups.

        Returns:
            All matching groups, in no particular order.
        """
        return self.run(self._find_halted(filter))

    async def ahalted(self, filter: HaltFilter = ALL_HALTED) -> list[GroupView]:
        """Async version of `halted`."""
        return await self.arun(self._find_halted(filter))

    def groups(
        self, *, order: Order = "waiting", cursor: str = "", limit: int = 50
    ) -> RankedGroups:
        """List groups in sorted order.

        Args:
            order: "messages" (largest backlog first), "waiting" (due groups, longest wait first)
                or "held" (paused and halted groups, oldest first).
            cursor: The cursor of the previous page, or an empty string for the first page.
            limit: Page size, 1 to 200.

        Returns:
            A page of groups and the cursor for the next page.

        Raises:
            InvalidArgument: If `order`, `cursor` or `limit` is invalid.
        """
        return self.run(
            rank_groups(self.shards, order, cursor, validate_page_size(limit), self._skipped)
        )

    async def agroups(
        self, *, order: Order = "waiting", cursor: str = "", limit: int = 50
    ) -> RankedGroups:
        """Async version of `groups`."""
        return await self.arun(
            rank_groups(self.shards, order, cursor, validate_page_size(limit), self._skipped)
        )

    def trend(self, *, minutes: int = 60) -> Trend:
        """Get the queue's recent activity.

        Workers report their counts every few seconds. Reading takes more round trips the more
        topics and minutes there are.

        Args:
            minutes: Number of minutes to read, up to two days.

        Returns:
            Statistics by minute and by topic, and the estimated time to drain.

        Raises:
            InvalidArgument: If `minutes` is out of range.
        """
        return self.run(read_trend(self.shards, minutes, self._skipped))

    async def atrend(self, *, minutes: int = 60) -> Trend:
        """Async version of `trend`."""
        return await self.arun(read_trend(self.shards, minutes, self._skipped))

    def backlog_by_topic(self) -> tuple[TopicBacklog, ...]:
        """Estimate the backlog of each topic and task from a sample of fixed size.

        Returns:
            The estimates, largest first. Rare topics may be missing.
        """
        return self.run(estimate_backlog(self.shards, self._codec, self._skipped))

    async def abacklog_by_topic(self) -> tuple[TopicBacklog, ...]:
        """Async version of `backlog_by_topic`."""
        return await self.arun(estimate_backlog(self.shards, self._codec, self._skipped))

    def errors(self) -> ErrorOverview:
        """Summarise the errors of groups whose first message has failed.

        Returns:
            The number of groups for each topic and error type.
        """
        return self.run(read_errors(self.shards, self._skipped)).overview

    async def aerrors(self) -> ErrorOverview:
        """Async version of `errors`."""
        return (await self.arun(read_errors(self.shards, self._skipped))).overview

    def find(self, text: str | UUID, *, limit: int = 20, max_calls: int = 8) -> SearchResult:
        """Search for groups by name and for messages by id.

        Args:
            text: Part of a group name (case-insensitive), or 8 or more digits from either end of a
                message id.
            limit: Maximum number of results, 1 to 200.
            max_calls: Maximum number of Redis calls. The default covers about 100,000 groups and
                may miss messages that are not at the head of their group.

        Returns:
            The matching groups and messages.

        Raises:
            InvalidArgument: If `limit` is out of range.
        """
        return self.run(self._find(text, limit, max_calls))

    async def afind(self, text: str | UUID, *, limit: int = 20, max_calls: int = 8) -> SearchResult:
        """Async version of `find`."""
        return await self.arun(self._find(text, limit, max_calls))

    def suggest_groups(self, group: str) -> tuple[str, ...]:
        """Suggest existing groups for a misspelled name.

        Args:
            group: The name to match.

        Returns:
            Up to five group names, best match first.
        """
        return self.run(find_similar_groups(self.shards, validate_group(group), self._skipped))

    async def asuggest_groups(self, group: str) -> tuple[str, ...]:
        """Async version of `suggest_groups`."""
        return await self.arun(
            find_similar_groups(self.shards, validate_group(group), self._skipped)
        )

    def _find_halted(self, selection: HaltFilter) -> Flow[list[GroupView]]:
        pages = yield from self.shards.each(
            lambda prefix: find_halted(prefix, self._codec, selection)
        )
        return [group for page in pages for group in page]

    def _find(self, text: str | UUID, limit: int, max_calls: int) -> Flow[SearchResult]:
        text = validate_group(str(text) if isinstance(text, UUID) else text)
        search = partial(
            find_in_queue,
            self.shards,
            limit=validate_page_size(limit),
            max_calls=max_calls,
            skipped=self._skipped,
            sizes=LONG_PAGES,
        )
        result = yield from search(text)
        # A UUID with dashes is either part of a group's name, or a message's id.
        if not result.groups and normalize_id(text) != text:
            return (yield from search(normalize_id(text)))
        return result
