"""The Python API for inspecting and managing a queue."""

from __future__ import annotations

import asyncio
import datetime
import functools
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from typing import TYPE_CHECKING, Any, TypeVar, cast

from groupqueue import conf, transport
from groupqueue.common.compat import accept_old_names
from groupqueue.common.durations import Duration
from groupqueue.common.sync_calls import call_sync
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.cross_shard_pagination import read_held, read_scheduled
from groupqueue.core.inspection.dead_letters import (
    ALL_DEAD_LETTERS,
    DeadLetterFilter,
    DeadLetterPage,
)
from groupqueue.core.inspection.explanations import Explanation
from groupqueue.core.inspection.group_ranking import Order, RankedGroups, rank_groups
from groupqueue.core.inspection.inactive_message_search import Matches, Query, look_up
from groupqueue.core.inspection.message_status import MessageStatus
from groupqueue.core.inspection.partial_reads import SkippedShards
from groupqueue.core.inspection.search import SearchResult, find_in_queue, find_similar_groups
from groupqueue.core.inspection.snapshot import GroupView, HeldGroups, Snapshot
from groupqueue.core.inspection.stored_messages import MessagePage, ScheduledPage
from groupqueue.core.inspection.topic_backlog import TopicBacklog, estimate_backlog
from groupqueue.core.inspection.trends import Trend, read_trend
from groupqueue.core.message_history import History
from groupqueue.core.message_options import encode_due_time
from groupqueue.core.message_validation import priority_to_tier, validate_group
from groupqueue.core.operations.audit_log import Action, read_actions, record_action
from groupqueue.core.operations.bulk_jobs import BulkJob, JobView, read_jobs
from groupqueue.core.operations.dead_letter_reader import newest_entries
from groupqueue.core.operations.error_summary import ErrorOverview
from groupqueue.core.operations.foreground_bulk_runner import resume_halted
from groupqueue.core.operations.groups import purge_group, set_group_tier
from groupqueue.core.operations.halted_group_search import ALL_HALTED, HaltFilter
from groupqueue.core.operations.integrity import IntegrityReport
from groupqueue.core.operations.queue_operations import Operations
from groupqueue.core.shard_router import Shards

if TYPE_CHECKING:
    from groupqueue.transport.redis import RedisTransport

T = TypeVar("T")

MAX_PAGE_SIZE = calls.inspection.MAX_GROUPS_LISTED_PER_CALL
FAIL_FAST_TIMEOUT_SECONDS = 2.0


@accept_old_names
def get_queue(name: str = "default", *, fail_fast: bool = False) -> Queue:
    """Get a queue by name. This doesn't connect to Redis.

    Args:
        name: Name of a queue in the GROUPQUEUE setting.
        fail_fast: Pass True to make calls fail within two seconds if Redis doesn't respond, for
            example in a view.

    Returns:
        The queue.

    Raises:
        UnknownQueue: If the queue is not configured.
    """
    return Queue(conf.get_config(name).name, fail_fast=fail_fast)


@accept_old_names
class Queue:
    """Inspect and manage a queue. Get an instance from `get_queue`, which validates the name.

    Each method that calls Redis has an async version prefixed with `a`. In addition to the
    exceptions listed, these methods raise `ServerUnavailable` if Redis cannot be reached, and
    `InvalidMessage` for an invalid group name. Where a method states a number of round trips, that
    number applies to each shard.

    Args:
        name: Name of the queue.
        fail_fast: See `get_queue`.
    """

    def __init__(self, name: str, *, fail_fast: bool = False) -> None:
        self.name = name
        self._fail_fast = fail_fast
        self._skipped: SkippedShards | None = None

    def partial(self) -> PartialQueue:
        """Create a view of the queue whose reads skip unavailable shards instead of failing.

        Returns:
            The view. Check its `skipped` attribute after reading.
        """
        return PartialQueue(self.name, fail_fast=self._fail_fast)

    @property
    def prefix(self) -> str:
        """The Redis key prefix of shard 0."""
        return conf.get_config(self.name).prefix

    @property
    def shards(self) -> Shards:
        """The shard router, which builds flows for `run`."""
        return conf.get_config(self.name).shards

    def __repr__(self) -> str:
        return f"Queue({self.name!r})"

    def snapshot(self, *, limit: int = 20) -> Snapshot:
        """Get an overview of the queue.

        This normally takes one round trip, whose cost doesn't depend on the number of groups. If
        more than 2,000 groups are paused or halted, it takes another round trip for every further
        20,000. Use `blocked_groups` to list all paused and halted groups.

        Args:
            limit: Maximum number of groups in each list, up to 200.

        Returns:
            The tiers, the workers and a sample of the groups in each state.

        Raises:
            InvalidArgument: If `limit` is out of range.
        """
        return self.run(self._operations.snapshot(limit))

    async def asnapshot(self, *, limit: int = 20) -> Snapshot:
        """Async version of `snapshot`."""
        return await self.arun(self._operations.snapshot(limit))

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
        return self.run(read_held(self.shards, cursor, _validate_page_size(limit), self._skipped))

    async def ablocked_groups(self, *, cursor: str = "", limit: int = 100) -> HeldGroups:
        """Async version of `blocked_groups`."""
        return await self.arun(
            read_held(self.shards, cursor, _validate_page_size(limit), self._skipped)
        )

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
            rank_groups(self.shards, order, cursor, _validate_page_size(limit), self._skipped)
        )

    async def agroups(
        self, *, order: Order = "waiting", cursor: str = "", limit: int = 50
    ) -> RankedGroups:
        """Async version of `groups`."""
        return await self.arun(
            rank_groups(self.shards, order, cursor, _validate_page_size(limit), self._skipped)
        )

    def trend(self, *, minutes: int = 60) -> Trend:
        """Get the queue's recent activity.

        Workers report their counts every few seconds. Reading takes one round trip for every two
        hours of data.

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
        """Estimate the backlog of each topic and task from a sample, in one round trip.

        Returns:
            The estimates, largest first. Rare topics may be missing.
        """
        return self.run(estimate_backlog(self.shards, self._codec, self._skipped))

    async def abacklog_by_topic(self) -> tuple[TopicBacklog, ...]:
        """Async version of `backlog_by_topic`."""
        return await self.arun(estimate_backlog(self.shards, self._codec, self._skipped))

    def pause(self, group: str, reason: str = "") -> bool:
        """Pause a group until it is resumed.

        A running delivery is allowed to finish. An empty group can be paused too, in which case
        new messages wait.

        Args:
            group: Name of the group.
            reason: Reason shown to operators.

        Returns:
            False if the group was already paused or halted, otherwise True.
        """
        return self.run(self._operations.on_group_shard(calls.operations.pause, group, reason))

    async def apause(self, group: str, reason: str = "") -> bool:
        """Async version of `pause`."""
        return await self.arun(
            self._operations.on_group_shard(calls.operations.pause, group, reason)
        )

    def resume(self, group: str) -> bool:
        """Resume a paused or halted group.

        The head of a halted group is retried with its attempt count reset.

        Args:
            group: Name of the group.

        Returns:
            False if the group was neither paused nor halted, otherwise True.
        """
        return self.run(self._operations.on_group_shard(calls.operations.resume, group))

    async def aresume(self, group: str) -> bool:
        """Async version of `resume`."""
        return await self.arun(self._operations.on_group_shard(calls.operations.resume, group))

    def retry(self, group: str) -> bool:
        """Retry a group's first message immediately, ahead of the other groups in its tier.

        If the group is halted, the message's attempt count is reset.

        Args:
            group: Name of the group.

        Returns:
            False if the group is paused or has nothing to retry, otherwise True.
        """
        return self.run(self._operations.on_group_shard(calls.operations.retry, group))

    async def aretry(self, group: str) -> bool:
        """Async version of `retry`."""
        return await self.arun(self._operations.on_group_shard(calls.operations.retry, group))

    def errors(self) -> ErrorOverview:
        """Summarise the errors of groups whose first message has failed.

        Returns:
            The number of groups for each topic and error type.
        """
        return self.run(self._operations.errors())

    async def aerrors(self) -> ErrorOverview:
        """Async version of `errors`."""
        return await self.arun(self._operations.errors())

    def find(self, text: str, *, limit: int = 20, max_calls: int = 8) -> SearchResult:
        """Search for groups by name and for messages by id.

        Args:
            text: Part of a group name (case-insensitive), or at least the first 8 characters of a
                message id.
            limit: Maximum number of results, 1 to 200.
            max_calls: Maximum number of Redis calls. The default covers about 100,000 groups and
                may miss messages that are not at the head of their group.

        Returns:
            The matching groups and messages.

        Raises:
            InvalidArgument: If `limit` is out of range.
        """
        return self.run(
            find_in_queue(
                self.shards,
                validate_group(text),
                _validate_page_size(limit),
                max_calls,
                self._skipped,
            )
        )

    async def afind(self, text: str, *, limit: int = 20, max_calls: int = 8) -> SearchResult:
        """Async version of `find`."""
        return await self.arun(
            find_in_queue(
                self.shards,
                validate_group(text),
                _validate_page_size(limit),
                max_calls,
                self._skipped,
            )
        )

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

    def halted(self, filter: HaltFilter = ALL_HALTED) -> list[GroupView]:
        """List halted groups.

        Args:
            filter: Selects the groups. Defaults to all halted groups.

        Returns:
            All matching groups, in no particular order.
        """
        return self.run(self._operations.halted(filter))

    async def ahalted(self, filter: HaltFilter = ALL_HALTED) -> list[GroupView]:
        """Async version of `halted`."""
        return await self.arun(self._operations.halted(filter))

    def resume_halted(self, groups: Sequence[GroupView], *, per_second: float | None = None) -> int:
        """Resume several halted groups.

        Groups that were resumed or halted again since they were listed are skipped.

        Args:
            groups: Groups returned by `halted`.
            per_second: Maximum number of groups to resume per second, or None for no limit.

        Returns:
            The number of groups resumed.

        Raises:
            InvalidArgument: If `per_second` is out of range.
        """
        return self.run(
            resume_halted(self.shards, groups, calls.common.validate_per_second(per_second))
        )

    async def aresume_halted(
        self, groups: Sequence[GroupView], *, per_second: float | None = None
    ) -> int:
        """Async version of `resume_halted`."""
        return await self.arun(
            resume_halted(self.shards, groups, calls.common.validate_per_second(per_second))
        )

    def stop(self, reason: str = "") -> bool:
        """Stop delivering messages from the whole queue.

        Running deliveries are allowed to finish. Publishing and group states are not affected.

        Args:
            reason: Reason shown to operators.

        Returns:
            False if the queue was already stopped, otherwise True.
        """
        return self.run(self._operations.stop(reason))

    async def astop(self, reason: str = "") -> bool:
        """Async version of `stop`."""
        return await self.arun(self._operations.stop(reason))

    def start(self) -> bool:
        """Restart a stopped queue.

        Returns:
            False if the queue was not stopped, otherwise True.
        """
        return self.run(self._operations.start())

    async def astart(self) -> bool:
        """Async version of `start`."""
        return await self.arun(self._operations.start())

    def set_rate(self, rate: str | None, group: str | None = None) -> str:
        """Override the rate limit of a group or the whole queue, starting with the next claim.

        Args:
            rate: A rate such as "10/m", "none" for no limit, or None to restore the RATE setting.
            group: Name of the group, or None for the whole queue.

        Returns:
            The previous override, or an empty string if there was none.

        Raises:
            InvalidArgument: If the rate cannot be parsed.
        """
        return self.run(self._operations.set_rate(rate, group))

    async def aset_rate(self, rate: str | None, group: str | None = None) -> str:
        """Async version of `set_rate`."""
        return await self.arun(self._operations.set_rate(rate, group))

    def skip(self, group: str, message_id: str) -> str:
        """Move a group's first message to the dead letters so that the group can continue.

        Args:
            group: Name of the group.
            message_id: Id of the expected first message. Guards against skipping the wrong one.

        Returns:
            "ok" if the message was skipped, "leased" if a worker holds it, or "moved" if it is not
            the group's first message.
        """
        return self.run(self._operations.on_group_shard(calls.dead_letters.skip, group, message_id))

    async def askip(self, group: str, message_id: str) -> str:
        """Async version of `skip`."""
        return await self.arun(
            self._operations.on_group_shard(calls.dead_letters.skip, group, message_id)
        )

    def scheduled(self, *, start: int = 0, limit: int = 20) -> ScheduledPage:
        """List scheduled messages that are not due yet, soonest first.

        Args:
            start: Offset of the first message to return.
            limit: Page size, 1 to 200.

        Returns:
            A page of messages and the total count.

        Raises:
            InvalidArgument: If `limit` is out of range.
        """
        return self.run(
            read_scheduled(
                self.shards, self._codec, start, _validate_page_size(limit), self._skipped
            )
        )

    async def ascheduled(self, *, start: int = 0, limit: int = 20) -> ScheduledPage:
        """Async version of `scheduled`."""
        return await self.arun(
            read_scheduled(
                self.shards, self._codec, start, _validate_page_size(limit), self._skipped
            )
        )

    def cancel(self, message_id: str) -> bool:
        """Cancel a scheduled message.

        Args:
            message_id: Id of the message.

        Returns:
            False if the message is already due, handled or unknown, otherwise True.

        Raises:
            InvalidArgument: If the message was published with `hold` and more than 1,000 messages
                are ahead of it in its group.
        """
        return self.run(self._operations.cancel(message_id))

    async def acancel(self, message_id: str) -> bool:
        """Async version of `cancel`."""
        return await self.arun(self._operations.cancel(message_id))

    def reschedule(
        self,
        message_id: str,
        *,
        delay: Duration | None = None,
        eta: datetime.datetime | None = None,
    ) -> bool:
        """Change when a scheduled message is due.

        Args:
            message_id: Id of the message.
            delay: The new delay from now, as seconds, a timedelta or a string such as `"15m"`.
            eta: The new due time.

        Returns:
            False if the message is not scheduled, otherwise True.

        Raises:
            InvalidMessage: If `delay` or `eta` is invalid, or if both or neither are given.
        """
        return self.run(self._operations.reschedule(message_id, _encode_due(delay, eta)))

    async def areschedule(
        self,
        message_id: str,
        *,
        delay: Duration | None = None,
        eta: datetime.datetime | None = None,
    ) -> bool:
        """Async version of `reschedule`."""
        return await self.arun(self._operations.reschedule(message_id, _encode_due(delay, eta)))

    def set_tier(self, group: str, tier: int) -> bool:
        """Move a group and its backlog to another priority tier until the group has drained.

        Args:
            group: Name of the group.
            tier: 0 to 4, where 4 is the most urgent. Other integers are clamped to this range.

        Returns:
            False if the group has no messages, otherwise True.

        Raises:
            InvalidMessage: If `tier` is not an integer.
        """
        return self.run(
            self._operations.on_group_shard(set_group_tier, group, priority_to_tier(tier))
        )

    async def aset_tier(self, group: str, tier: int) -> bool:
        """Async version of `set_tier`."""
        return await self.arun(
            self._operations.on_group_shard(set_group_tier, group, priority_to_tier(tier))
        )

    def release(self, group: str, token: int | None = None) -> bool:
        """Revoke a group's lease without counting the delivery as an attempt.

        The handler keeps running, but its result is discarded.

        Args:
            group: Name of the group.
            token: A fencing token from `explain`. If given, only that lease is revoked.

        Returns:
            False if there is no such lease, otherwise True.
        """
        return self.run(self._operations.on_group_shard(calls.operations.release, group, token))

    async def arelease(self, group: str, token: int | None = None) -> bool:
        """Async version of `release`."""
        return await self.arun(
            self._operations.on_group_shard(calls.operations.release, group, token)
        )

    def purge(self, group: str, *, cutoff: str | None = None) -> int:
        """Delete all of a group's messages, including leased ones.

        Args:
            group: Name of the group.
            cutoff: The `cutoff` from `explain`. Messages added after the cutoff are kept. If the
                cutoff is no longer valid, for example after a redrive, nothing is deleted.

        Returns:
            The number of messages deleted.

        Raises:
            InvalidArgument: If `cutoff` is not a cutoff.
        """
        return self.run(self._operations.on_group_shard(purge_group, group, cutoff))

    async def apurge(self, group: str, *, cutoff: str | None = None) -> int:
        """Async version of `purge`."""
        return await self.arun(self._operations.on_group_shard(purge_group, group, cutoff))

    def explain(self, group: str) -> Explanation:
        """Explain why a group is or isn't running. The cost is independent of the queue's size.

        Args:
            group: Name of the group.

        Returns:
            The group's state and the reason for it.
        """
        return self.run(self._operations.explain(group))

    async def aexplain(self, group: str) -> Explanation:
        """Async version of `explain`."""
        return await self.arun(self._operations.explain(group))

    def peek(self, group: str, *, start: int = 0, limit: int = 20) -> MessagePage:
        """Read a group's messages without claiming them.

        Args:
            group: Name of the group.
            start: Offset of the first message to return. The head is 0.
            limit: Page size, 1 to 200.

        Returns:
            A page of messages.

        Raises:
            InvalidArgument: If `limit` is out of range.
        """
        return self.run(self._operations.peek(group, start, _validate_page_size(limit)))

    async def apeek(self, group: str, *, start: int = 0, limit: int = 20) -> MessagePage:
        """Async version of `peek`."""
        return await self.arun(self._operations.peek(group, start, _validate_page_size(limit)))

    def history(self, group: str, *, limit: int = 20) -> History:
        """List a group's finished messages. The result is empty unless HISTORY is set.

        Args:
            group: Name of the group.
            limit: Maximum number of messages.

        Returns:
            The newest messages and the start of the recorded period.

        Raises:
            InvalidArgument: If `limit` is out of range.
        """
        return self.run(self._read_history(group, limit)).history

    async def ahistory(self, group: str, *, limit: int = 20) -> History:
        """Async version of `history`."""
        return (await self.arun(self._read_history(group, limit))).history

    def message_status(self, group: str, message_id: str) -> MessageStatus:
        """Look up the status of a message, for example after resuming its group.

        Args:
            group: Name of the group.
            message_id: Id of the message.

        Returns:
            The message's status. A message is only reported as "handled" if its outcome was
            recorded. Without HISTORY, an outcome is only recorded, temporarily, in these cases:

            - An earlier call to this method found the message in the queue.
            - The message was redriven.
            - An operator unblocked the group while the message was among its first 200.

            Any other message that has left its group is reported as "dead" if it is among the 500
            newest dead letters, and as "gone" otherwise.
        """
        return self.message_statuses([(group, message_id)])[0]

    async def amessage_status(self, group: str, message_id: str) -> MessageStatus:
        """Async version of `message_status`."""
        return (await self.amessage_statuses([(group, message_id)]))[0]

    def message_statuses(self, messages: Sequence[tuple[str, str]]) -> tuple[MessageStatus, ...]:
        """Look up the status of several messages. See `message_status`.

        Args:
            messages: `(group, message_id)` pairs.

        Returns:
            The statuses, in the same order.
        """
        return tuple(self.run(self._operations.follow_many(messages)))

    async def amessage_statuses(
        self, messages: Sequence[tuple[str, str]]
    ) -> tuple[MessageStatus, ...]:
        """Async version of `message_statuses`."""
        return tuple(await self.arun(self._operations.follow_many(messages)))

    def dead_letters(
        self,
        filter: DeadLetterFilter = ALL_DEAD_LETTERS,
        *,
        limit: int = 100,
        scan_limit: int | None = None,
    ) -> DeadLetterPage:
        """List dead letters, newest first.

        Args:
            filter: Selects the dead letters. Defaults to all.
            limit: Maximum number to return.
            scan_limit: Stop after scanning about this many dead letters. Each round trip scans 100.

        Returns:
            The matching dead letters and the total number of dead letters.

        Raises:
            InvalidArgument: If the filter or `limit` is invalid.
        """
        return self.run(self._operations.dead_letters(filter, _validate_limit(limit), scan_limit))

    async def adead_letters(
        self,
        filter: DeadLetterFilter = ALL_DEAD_LETTERS,
        *,
        limit: int = 100,
        scan_limit: int | None = None,
    ) -> DeadLetterPage:
        """Async version of `dead_letters`."""
        return await self.arun(
            self._operations.dead_letters(filter, _validate_limit(limit), scan_limit)
        )

    def newest_entries(self) -> str:
        """Get a cutoff that excludes messages that are dead-lettered after this call.

        Returns:
            A value for `DeadLetterFilter(cutoff=…)`.
        """
        return self.run(newest_entries(self.shards))

    async def anewest_entries(self) -> str:
        """Async version of `newest_entries`."""
        return await self.arun(newest_entries(self.shards))

    def redrive(
        self,
        filter: DeadLetterFilter = ALL_DEAD_LETTERS,
        *,
        to_tail: bool = False,
        per_second: float | None = None,
    ) -> int:
        """Move dead letters back to the front of their groups, in their original order.

        They are placed behind any message in flight, with their attempt counts reset. Messages
        that are dead-lettered during the redrive are not included.

        Up to 100 dead letters per group are moved atomically. If a group has more, it is paused
        during the redrive, and stays paused if the redrive is interrupted.

        Args:
            filter: Selects the dead letters. Defaults to all.
            to_tail: Append the messages to the end of their groups instead.
            per_second: Maximum number of messages to redrive per second, or None for no limit.
                Unless `to_tail` is set, all of a group's dead letters are moved at once, so the
                limit only holds on average.

        Returns:
            The number of messages redriven.

        Raises:
            InvalidArgument: If the filter or `per_second` is invalid.
        """
        return self.run(self._operations.redrive(filter, to_tail=to_tail, per_second=per_second))

    async def aredrive(
        self,
        filter: DeadLetterFilter = ALL_DEAD_LETTERS,
        *,
        to_tail: bool = False,
        per_second: float | None = None,
    ) -> int:
        """Async version of `redrive`."""
        return await self.arun(
            self._operations.redrive(filter, to_tail=to_tail, per_second=per_second)
        )

    def drop(self, filter: DeadLetterFilter) -> int:
        """Permanently delete dead letters.

        Args:
            filter: Selects the dead letters.

        Returns:
            The number of dead letters deleted.

        Raises:
            InvalidArgument: If the filter is invalid.
        """
        return self.run(self._operations.drop(filter))

    async def adrop(self, filter: DeadLetterFilter) -> int:
        """Async version of `drop`."""
        return await self.arun(self._operations.drop(filter))

    def log_action(self, action: Action) -> None:
        """Add an entry to the audit log. The other methods of `Queue` don't write to the audit log.

        Args:
            action: The operator action to record.
        """
        # Bypass the router so that this works with an outdated SHARDS, e.g. after resharding.
        self.perform(record_action(self.prefix, action))

    async def alog_action(self, action: Action) -> None:
        """Async version of `log_action`."""
        await self.aperform(record_action(self.prefix, action))

    def audit_log(self, *, group: str = "", limit: int = 50) -> tuple[Action, ...]:
        """Read the audit log.

        Args:
            group: Only include actions on this group.
            limit: Maximum number of entries.

        Returns:
            The operator actions, newest first.

        Raises:
            InvalidArgument: If `limit` is out of range.
        """
        return self.run(
            self._operations.on_first_shard(read_actions, group, _validate_limit(limit))
        )

    async def aaudit_log(self, *, group: str = "", limit: int = 50) -> tuple[Action, ...]:
        """Async version of `audit_log`."""
        return await self.arun(
            self._operations.on_first_shard(read_actions, group, _validate_limit(limit))
        )

    def submit(self, job: BulkJob) -> str:
        """Submit a bulk job for the workers to run in the background.

        Args:
            job: The job. It only covers the halted groups or dead letters that exist now.

        Returns:
            The job id.

        Raises:
            InvalidArgument: If the filter is invalid, or there are already 100 unfinished jobs.
        """
        return self.run(self._operations.submit(job))

    async def asubmit(self, job: BulkJob) -> str:
        """Async version of `submit`."""
        return await self.arun(self._operations.submit(job))

    def jobs(self) -> tuple[JobView, ...]:
        """List bulk jobs.

        Returns:
            The 100 most recent jobs, oldest first.
        """
        return self.run(self._operations.on_first_shard(read_jobs)).jobs

    async def ajobs(self) -> tuple[JobView, ...]:
        """Async version of `jobs`."""
        return (await self.arun(self._operations.on_first_shard(read_jobs))).jobs

    def stop_job(self, job_id: str) -> bool:
        """Stop a bulk job. Completed work is not undone.

        Args:
            job_id: The id returned by `submit`.

        Returns:
            False if the job had already finished, otherwise True.
        """
        return self.run(self._operations.on_first_shard(calls.operations.stop_job, job_id))

    async def astop_job(self, job_id: str) -> bool:
        """Async version of `stop_job`."""
        return await self.arun(self._operations.on_first_shard(calls.operations.stop_job, job_id))

    def check_integrity(self, *, limit: int = 1000) -> IntegrityReport:
        """Check the integrity of the queue's data without changing it.

        The check runs in small atomic steps, so workers and publishers can keep running.

        Args:
            limit: Maximum number of faults to report. The check stops after this many errors.

        Returns:
            A report of the faults, errors first.

        Raises:
            InvalidArgument: If `limit` is out of range.
        """
        return self.run(self._operations.audit(_validate_limit(limit)))

    async def acheck_integrity(self, *, limit: int = 1000) -> IntegrityReport:
        """Async version of `check_integrity`."""
        return await self.arun(self._operations.audit(_validate_limit(limit)))

    def repair(self, *, limit: int = 1000) -> IntegrityReport:
        """Fix all repairable faults in the queue's data, without deleting or reordering messages.

        Args:
            limit: Maximum number of faults to report. It doesn't limit the repairs.

        Returns:
            A report of the faults.

        Raises:
            InvalidArgument: If `limit` is out of range.
        """
        return self.run(self._operations.repair(_validate_limit(limit)))

    async def arepair(self, *, limit: int = 1000) -> IntegrityReport:
        """Async version of `repair`."""
        return await self.arun(self._operations.repair(_validate_limit(limit)))

    def run(self, flow: Flow[T]) -> T:
        """Run a low-level flow: a generator of Redis calls.

        Args:
            flow: The flow, usually built with the queue's `shards` attribute.

        Returns:
            The flow's return value.
        """
        with self._open_transport() as queue_transport:
            perform = functools.partial(perform_call, self.name, queue_transport.perform)
            return calls.run_flow(flow, perform, time.sleep)

    async def arun(self, flow: Flow[T]) -> T:
        """Async version of `run`."""
        return await calls.arun_flow(flow, self.aperform, asyncio.sleep)

    def perform(self, call: calls.ScriptCall[T]) -> T:
        """Perform a single low-level Redis call.

        Args:
            call: A call built with `groupqueue.core.calls`.

        Returns:
            The decoded reply.
        """
        with self._open_transport() as queue_transport:
            return perform_call(self.name, queue_transport.perform, call)

    async def aperform(self, call: calls.ScriptCall[T]) -> T:
        """Async version of `perform`."""
        if _is_durable_action(self.name, call):
            return await call_sync(self.perform, call)
        queue_transport = transport.connections.get_async_transport(self.name)
        if not self._fail_fast:
            return await queue_transport.perform(call)
        return await queue_transport.perform_within(call, FAIL_FAST_TIMEOUT_SECONDS)

    def _read_history(self, group: str, limit: int) -> Flow[Matches]:
        query = Query(validate_group(group), _validate_limit(limit), sources=["history"])
        limits = conf.get_config(self.name).history
        return look_up(self.shards, self._codec, limits, query, self._skipped)

    def _open_transport(self) -> AbstractContextManager[RedisTransport]:
        if not self._fail_fast:
            return nullcontext(transport.connections.get_transport(self.name))
        return closing(transport.connections.new_transport(self.name, fail_fast=True))

    @property
    def _operations(self) -> Operations:
        return Operations(
            self.shards, self._codec, fail_fast=self._fail_fast, skipped=self._skipped
        )

    @property
    def _codec(self) -> Codec:
        return conf.get_config(self.name).codec


@accept_old_names
class PartialQueue(Queue):
    """A view of a queue that skips unavailable shards. Use a new view for each page or report.

    Totals and lists cover the shards that respond, so check `skipped` after reading. A node that
    has failed is not tried again. Writes never skip a shard. Use `Queue.partial` to create a view.
    """

    def __init__(self, name: str, *, fail_fast: bool = False) -> None:
        from groupqueue.transport.shard_placement import FailedNodes  # noqa: PLC0415 - loads the driver

        super().__init__(name, fail_fast=fail_fast)
        self.skipped: SkippedShards = {}
        """The shards that are missing from any result so far, each with its error."""
        self._skipped = self.skipped
        self._failed_nodes = FailedNodes()

    def partial(self) -> PartialQueue:
        """Return `self`, because this view already skips unavailable shards."""
        return self

    def run(self, flow: Flow[T]) -> T:
        """Like `Queue.run`, but don't contact nodes that are already known to be unavailable."""
        if self.shards.layout.in_use == 1:
            return super().run(flow)
        with self._open_transport() as queue_transport:
            perform = functools.partial(self._failed_nodes.perform, queue_transport)
            perform = functools.partial(perform_call, self.name, perform)
            return calls.run_flow(flow, perform, time.sleep)


def perform_call(
    queue: str, perform: Callable[[calls.ScriptCall[Any]], Any], call: calls.ScriptCall[T]
) -> T:
    """Perform a call, and record it in the database if it is an action on a durable queue."""
    if not _is_durable_action(queue, call):
        return cast(T, perform(call))
    from groupqueue.outbox.durable.actions import perform_action  # noqa: PLC0415 - optional app

    return perform_action(queue, call, perform)


def _is_durable_action(queue: str, call: calls.ScriptCall[Any]) -> bool:
    return call.script in calls.durable.ACTION_SCRIPTS and conf.get_config(queue).durable


def _validate_limit(limit: int) -> int:
    """Validate the limit of a listing that may span several calls."""
    return calls.common.validate_limit(limit, 10**9)


def _validate_page_size(limit: int) -> int:
    return calls.common.validate_limit(limit, MAX_PAGE_SIZE)


def _encode_due(delay: Duration | None, eta: datetime.datetime | None) -> str:
    return encode_due_time(delay, eta, aware_only=conf.is_aware())
