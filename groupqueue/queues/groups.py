"""The `Queue` methods that explain and change a group."""

from __future__ import annotations

from collections.abc import Sequence
from uuid import UUID

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.identifiers import normalize_message
from groupqueue.core.inspection.explanations import Explanation, explain_group
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.message_validation import priority_to_tier, validate_group
from groupqueue.core.operations.foreground_bulk_runner import resume_halted
from groupqueue.core.operations.groups import purge_group, set_group_rate, set_group_tier
from groupqueue.core.rate_limits import parse_rate
from groupqueue.queues.base import BaseQueue


class GroupsMixin(BaseQueue):
    """Operate on groups by name."""

    def explain(self, group: str) -> Explanation:
        """Explain why a group is or isn't running. The cost is independent of the queue's size.

        Args:
            group: Name of the group.

        Returns:
            The group's state and the reason for it.
        """
        return self.run(explain_group(self.shards, validate_group(group)))

    async def aexplain(self, group: str) -> Explanation:
        """Async version of `explain`."""
        return await self.arun(explain_group(self.shards, validate_group(group)))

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
        return self.run(self._on_group_shard(calls.operations.pause, group, reason))

    async def apause(self, group: str, reason: str = "") -> bool:
        """Async version of `pause`."""
        return await self.arun(self._on_group_shard(calls.operations.pause, group, reason))

    def resume(self, group: str) -> bool:
        """Resume a paused or halted group.

        The head of a halted group is retried with its attempt count reset.

        Args:
            group: Name of the group.

        Returns:
            False if the group was neither paused nor halted, otherwise True.
        """
        return self.run(self._on_group_shard(calls.operations.resume, group))

    async def aresume(self, group: str) -> bool:
        """Async version of `resume`."""
        return await self.arun(self._on_group_shard(calls.operations.resume, group))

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

    def retry(self, group: str) -> bool:
        """Retry a group's first message immediately, ahead of the other groups in its tier.

        If the group is halted, the message's attempt count is reset.

        Args:
            group: Name of the group.

        Returns:
            False if the group is paused or has nothing to retry, otherwise True.
        """
        return self.run(self._on_group_shard(calls.operations.retry, group))

    async def aretry(self, group: str) -> bool:
        """Async version of `retry`."""
        return await self.arun(self._on_group_shard(calls.operations.retry, group))

    def skip(self, group: str, message_id: str | UUID) -> str:
        """Move a group's first message to the dead letters so that the group can continue.

        Args:
            group: Name of the group.
            message_id: Id of the expected first message. Guards against skipping the wrong one.

        Returns:
            "ok" if the message was skipped, "leased" if a worker holds it, or "moved" if it is not
            the group's first message.
        """
        return self.run(self._skip(group, message_id))

    async def askip(self, group: str, message_id: str | UUID) -> str:
        """Async version of `skip`."""
        return await self.arun(self._skip(group, message_id))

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
        return self.run(self._on_group_shard(set_group_tier, group, priority_to_tier(tier)))

    async def aset_tier(self, group: str, tier: int) -> bool:
        """Async version of `set_tier`."""
        return await self.arun(self._on_group_shard(set_group_tier, group, priority_to_tier(tier)))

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
        return self.run(self._set_rate(rate, group))

    async def aset_rate(self, rate: str | None, group: str | None = None) -> str:
        """Async version of `set_rate`."""
        return await self.arun(self._set_rate(rate, group))

    def release(self, group: str, token: int | None = None) -> bool:
        """Revoke a group's lease without counting the delivery as an attempt.

        The handler keeps running, but its result is discarded.

        Args:
            group: Name of the group.
            token: A fencing token from `explain`. If given, only that lease is revoked.

        Returns:
            False if there is no such lease, otherwise True.
        """
        return self.run(self._on_group_shard(calls.operations.release, group, token))

    async def arelease(self, group: str, token: int | None = None) -> bool:
        """Async version of `release`."""
        return await self.arun(self._on_group_shard(calls.operations.release, group, token))

    def purge(self, group: str, *, cutoff: str | None = None) -> int:
        """Delete all of a group's messages, including leased ones.

        A running handler isn't stopped, but loses its lease: its outcome is discarded, and a later
        message can start beside it. The admin and `group_queues purge` avoid that.

        Args:
            group: Name of the group.
            cutoff: The `cutoff` from `explain`. Messages added after the cutoff are kept. If the
                cutoff is no longer valid, for example after a redrive, nothing is deleted.

        Returns:
            The number of messages deleted.

        Raises:
            InvalidArgument: If `cutoff` is not a cutoff.
        """
        return self.run(self._on_group_shard(purge_group, group, cutoff))

    async def apurge(self, group: str, *, cutoff: str | None = None) -> int:
        """Async version of `purge`."""
        return await self.arun(self._on_group_shard(purge_group, group, cutoff))

    def _skip(self, group: str, message_id: str | UUID) -> Flow[str]:
        return self._on_group_shard(calls.dead_letters.skip, *normalize_message(group, message_id))

    def _set_rate(self, rate: str | None, group: str | None) -> Flow[str]:
        argument = ""
        if rate is not None:
            argument = "none" if rate == "none" else parse_rate(rate).argument
        if group is not None:
            return (yield from self._on_group_shard(set_group_rate, group, argument))
        return (yield from self._broadcast(set_group_rate, "", argument))[0]
