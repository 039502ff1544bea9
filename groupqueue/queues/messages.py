"""The `Queue` methods for waiting, scheduled and finished messages."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Sequence
from functools import partial
from uuid import UUID

from groupqueue import conf
from groupqueue.common.durations import Duration
from groupqueue.common.sync_calls import call_sync
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.identifiers import normalize_id, normalize_message
from groupqueue.core.inspection.cross_shard_pagination import read_scheduled
from groupqueue.core.inspection.inactive_message_finder import Matches, Query, look_up
from groupqueue.core.inspection.message_status import MessageStatus, read_statuses
from groupqueue.core.inspection.stored_messages import MessagePage, ScheduledPage, peek_decoder
from groupqueue.core.message_history import History
from groupqueue.core.message_options import encode_due_time
from groupqueue.core.message_validation import validate_group
from groupqueue.exceptions import InvalidArgument
from groupqueue.outbox import row_inspector
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.publishing.sending import send_committed
from groupqueue.queues.base import BaseQueue, validate_page_size, validate_total
from groupqueue.queues.unsent_messages import retry_if_unsent


class MessagesMixin(BaseQueue):
    """Read messages, and cancel or reschedule those that are not due yet."""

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
        return self.run(self._peek(group, start, limit))

    async def apeek(self, group: str, *, start: int = 0, limit: int = 20) -> MessagePage:
        """Async version of `peek`."""
        return await self.arun(self._peek(group, start, limit))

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
        return self.run(self._read_scheduled(start, limit))

    async def ascheduled(self, *, start: int = 0, limit: int = 20) -> ScheduledPage:
        """Async version of `scheduled`."""
        return await self.arun(self._read_scheduled(start, limit))

    def cancel(self, message_id: str | UUID) -> bool:
        """Cancel a scheduled message.

        Args:
            message_id: Id of the message.

        Returns:
            False if the message is already due, handled or unknown, otherwise True.

        Raises:
            InvalidArgument: If the message was published with `hold` and more than 1,000 messages
                are ahead of it in its group, or if the caller's transaction has yet to commit it.
            ServerUnavailable: If the message is in the outbox and can't be sent. Call it again.
        """
        return self._change_scheduled(message_id, self._cancel)

    async def acancel(self, message_id: str | UUID) -> bool:
        """Async version of `cancel`."""
        return await self._achange_scheduled(message_id, self._cancel)

    def reschedule(
        self,
        message_id: str | UUID,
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
            InvalidArgument: If the caller's transaction has yet to commit the message.
            ServerUnavailable: If the message is in the outbox and can't be sent. Call it again.
        """
        return self._change_scheduled(message_id, partial(self._reschedule, delay=delay, eta=eta))

    async def areschedule(
        self,
        message_id: str | UUID,
        *,
        delay: Duration | None = None,
        eta: datetime.datetime | None = None,
    ) -> bool:
        """Async version of `reschedule`."""
        change = partial(self._reschedule, delay=delay, eta=eta)
        return await self._achange_scheduled(message_id, change)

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

    def message_status(self, group: str, message_id: str | UUID) -> MessageStatus:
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

    async def amessage_status(self, group: str, message_id: str | UUID) -> MessageStatus:
        """Async version of `message_status`."""
        return (await self.amessage_statuses([(group, message_id)]))[0]

    def message_statuses(
        self, messages: Sequence[tuple[str, str | UUID]]
    ) -> tuple[MessageStatus, ...]:
        """Look up the status of several messages. See `message_status`.

        Args:
            messages: `(group, message_id)` pairs.

        Returns:
            The statuses, in the same order.
        """
        pairs = [normalize_message(*message) for message in messages]
        statuses = self.run(self._read_statuses(pairs))
        if get_outbox_databases(self.name):
            statuses = self._check_outbox(pairs, statuses)
        return tuple(statuses)

    async def amessage_statuses(
        self, messages: Sequence[tuple[str, str | UUID]]
    ) -> tuple[MessageStatus, ...]:
        """Async version of `message_statuses`."""
        pairs = [normalize_message(*message) for message in messages]
        statuses = await self.arun(self._read_statuses(pairs))
        if get_outbox_databases(self.name):
            statuses = await call_sync(self._check_outbox, pairs, statuses)
        return tuple(statuses)

    def _change_scheduled(self, given_id: str | UUID, change: Callable[[str], Flow[bool]]) -> bool:
        message_id = normalize_id(given_id)
        if self.run(change(message_id)):
            return True
        return retry_if_unsent(self.name, message_id, lambda: self.run(change(message_id)))

    async def _achange_scheduled(
        self, given_id: str | UUID, change: Callable[[str], Flow[bool]]
    ) -> bool:
        message_id = normalize_id(given_id)
        if await self.arun(change(message_id)):
            return True
        return await call_sync(
            retry_if_unsent, self.name, message_id, lambda: self.run(change(message_id))
        )

    def _check_outbox(
        self, pairs: Sequence[tuple[str, str]], statuses: list[MessageStatus]
    ) -> list[MessageStatus]:
        """Correct the statuses of the messages that only seemed gone because they were unsent."""
        by_pair = dict(zip(pairs, statuses, strict=True))
        gone = [pair for pair, status in by_pair.items() if status.state == "gone"]
        if not gone:
            return statuses
        waiting = row_inspector.find_waiting(self.name, gone)
        # Redis only records the outcome of a message that a lookup has found there.
        if waiting and conf.get_config(self.name).background_send:
            send_committed(self.name, [message_id for _, message_id in waiting])
        # Read the others again too. They may have been sent since Redis was read.
        for pair, status in zip(gone, self.run(self._read_statuses(gone)), strict=True):
            is_unsent = status.state == "gone" and pair in waiting
            by_pair[pair] = MessageStatus(state="waiting") if is_unsent else status
        return [by_pair[pair] for pair in pairs]

    def _peek(self, group: str, start: int, limit: int) -> Flow[MessagePage]:
        limit, decode = validate_page_size(limit), peek_decoder(self._codec)
        return self._on_group_shard(calls.inspection.peek, group, start, limit, decode)

    def _read_scheduled(self, start: int, limit: int) -> Flow[ScheduledPage]:
        limit = validate_page_size(limit)
        return read_scheduled(self.shards, self._codec, start, limit, self._skipped)

    def _cancel(self, message_id: str) -> Flow[bool]:
        status = yield from self.shards.run_for_message(
            message_id,
            lambda prefix: calls.scheduling.cancel(prefix, message_id),
            lambda status: status in ("ok", "too deep"),
        )
        if status == "too deep":
            raise InvalidArgument(
                f"cannot cancel message {message_id}: too many messages precede it in its group"
            )
        return status == "ok"

    def _reschedule(
        self, message_id: str, delay: Duration | None, eta: datetime.datetime | None
    ) -> Flow[bool]:
        due = encode_due_time(delay, eta, aware_only=conf.is_aware())
        return self.shards.run_for_message(
            message_id, lambda prefix: calls.scheduling.reschedule(prefix, message_id, due), bool
        )

    def _read_history(self, group: str, limit: int) -> Flow[Matches]:
        query = Query(validate_group(group), validate_total(limit), sources=["history"])
        limits = conf.get_config(self.name).history
        return look_up(self.shards, self._codec, limits, query, self._skipped)

    def _read_statuses(self, messages: Sequence[tuple[str, str]]) -> Flow[list[MessageStatus]]:
        return self.shards.run_for_groups(
            [group for group, _ in messages],
            lambda prefix, indexes: read_statuses(prefix, [messages[index] for index in indexes]),
        )
