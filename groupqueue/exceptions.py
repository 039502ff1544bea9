"""Exceptions raised by groupqueue, and those that handlers raise to control retries."""

from __future__ import annotations

import datetime
import sys
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING

from groupqueue.common.compat import accept_old_names
from groupqueue.common.durations import DURATION_HINT, Duration, to_seconds
from groupqueue.common.naive_times import to_aware

if TYPE_CHECKING:
    from groupqueue.core.messages import Lease


class GroupQueueError(Exception):
    """A groupqueue operation failed."""

    def __init__(self, *args: object) -> None:
        # The docstring is the default message.
        super().__init__(*(args or (type(self).__doc__,)))


# Configuration -----------------------------------------------------------------


class ConfigurationError(GroupQueueError):
    """A setting is missing or invalid."""


class UnknownQueue(ConfigurationError):
    """The queue is not defined in the GROUPQUEUE setting."""


class WrongShards(ConfigurationError):
    """The SHARDS setting doesn't match the queue, or its shards conflict; nothing was changed."""

    shard = 0
    """The number of the shard that rejected the call."""
    stored = ""
    """The shard layout stored on that shard."""


class HandlerError(ConfigurationError):
    """A handler declaration is invalid, or a topic has two handlers."""


class UnknownTask(GroupQueueError):
    """The task's path cannot be imported or doesn't refer to a task."""

    _absent_path = ""  # Set if the code has no such task, rather than being broken.


# Publishing and arguments --------------------------------------------------------


class InvalidMessage(GroupQueueError, ValueError):
    """The message cannot be published; nothing was stored."""


class PayloadTooLarge(InvalidMessage):
    """The encoded message is larger than MAX_PAYLOAD_BYTES; nothing was stored."""


class PartlyPublished(GroupQueueError):
    """Publishing failed after some of the messages were stored.

    The original error is available as `__cause__`. After errors such as a lost reply, up to 500
    more messages may have been stored. Publish the remaining messages again, with dedup keys if
    duplicates are not acceptable.

    Args:
        published_ids: Ids of the leading messages that are known to be stored.
        total: Number of messages in the call.
        error: The error that interrupted publishing.

    Attributes:
        published_ids: Ids of the leading messages that are known to be stored, in order.
        stored: Ids of all messages known to be stored, keyed by their index in the call. With
            several shards, this can include messages that are not in `published_ids`.
    """

    def __init__(self, published_ids: Sequence[str], total: int, error: GroupQueueError) -> None:
        super().__init__(
            f"the first {len(published_ids)} of {total} messages were stored before an error:"
            f" {error}"
        )
        self.published_ids = list(published_ids)
        self.stored = dict(enumerate(published_ids))

    @classmethod
    def of(cls, stored: Mapping[int, str], total: int, error: GroupQueueError) -> PartlyPublished:
        """Build the exception from the stored messages, which may not be consecutive.

        Args:
            stored: Ids of the stored messages, keyed by their index in the call.
            total: Number of messages in the call.
            error: The error that interrupted publishing.

        Returns:
            The new exception.
        """
        first_missing = next(index for index in range(total + 1) if index not in stored)
        instance = cls([stored[index] for index in range(first_missing)], total, error)
        if len(stored) > first_missing:
            instance.stored = dict(stored)
            instance.args = (
                f"{len(stored)} of {total} messages were stored before an error: {error}",
            )
        return instance


class DedupConflict(InvalidMessage):
    """The dedup key was used for different content within its window; nothing was stored.

    Attributes:
        dedup_key: The conflicting key.
        first_id: Id of the message that first used the key.
    """

    def __init__(self, dedup_key: str, first_id: str) -> None:
        super().__init__(
            f"dedup key {dedup_key!r} was already used by message {first_id} with different content"
            " or a different group; nothing was stored. All tasks, topics and groups of a queue"
            " share their keys, so give each its own. Old and new keys don't match, so a duplicate"
            " of an earlier message can run. For an event that is repeated with changes, see"
            " docs/how-to/publishing.md#deduplicating-messages"
        )
        self.dedup_key = dedup_key
        self.first_id = first_id


class GroupFull(GroupQueueError):
    """Publishing would exceed the group's MAX_GROUP_DEPTH; nothing was stored.

    Attributes:
        group: Name of the group.
        depth: Number of messages waiting in the group.
        limit: The value of MAX_GROUP_DEPTH.
    """

    def __init__(self, group: str, depth: int, limit: int) -> None:
        super().__init__(
            f"group {group!r} has {depth} messages waiting and the limit is {limit} "
            "(MAX_GROUP_DEPTH); nothing was stored"
        )
        self.group = group
        self.depth = depth
        self.limit = limit


class InvalidArgument(GroupQueueError, ValueError):
    """An argument is invalid or out of range; nothing was changed."""


class CorruptMessage(GroupQueueError):
    """A stored message cannot be decoded.

    The handler isn't called, and the ON_EXHAUSTED setting decides what happens to the message.
    """


# Server errors -------------------------------------------------------------------


@accept_old_names
class StaleLease(GroupQueueError):
    """The caller no longer holds the lease, so its result was discarded.

    Attributes:
        lease: The lease that was lost.
        code: The reply code: "stale" if the lease expired or was taken over, or "moved" if the
            message is no longer the head of its group.
    """

    code: str

    def __init__(self, lease: Lease, code: str = "stale") -> None:
        reason = {
            "stale": "another worker has leased the group, or the lease expired",
            "moved": "the message is no longer first in its group",
        }[code]
        super().__init__(
            f"the lease on group {lease.group!r} (token {lease.token}) is no longer valid: "
            f"{reason}. The handler's result was discarded. The message will be delivered again"
            " unless another worker has already handled it"
        )
        self.lease = lease
        self.code = code


class OutcomeUnknown(StaleLease):
    """The reply to a settlement was lost, and the retry found that the lease had ended.

    Either the first call succeeded or the lease expired.

    Args:
        lease: The lease that was being settled.
    """

    def __init__(self, lease: Lease) -> None:
        GroupQueueError.__init__(
            self,
            f"the result for group {lease.group!r} (lease token {lease.token}) was sent to Redis,"
            " but the reply was lost. Either the result was recorded, or the lease expired first"
            " and the message will be delivered again",
        )
        self.lease = lease
        self.code = "unknown"


class ServerUnavailable(GroupQueueError):
    """Redis cannot be reached or is not ready; try again later."""


class NotConfirmed(GroupQueueError):
    """The messages were stored, but on fewer replicas than CONFIRM requires.

    A failover may lose them.

    Attributes:
        reason: Why replication could not be confirmed.
        ids: The message ids that the call would have returned.
    """

    def __init__(self, reason: str, ids: Sequence[str] = ()) -> None:
        super().__init__(reason, list(ids))
        self.reason = reason
        self.ids = list(ids)

    def __str__(self) -> str:
        return (
            f"the CONFIRM requirement was not met: {self.reason}; the messages are stored but may"
            " be lost in a failover"
        )


class ServerUnsupported(GroupQueueError):
    """The server is too old, or its configuration could lose messages."""


class ServerOutOfMemory(GroupQueueError):
    """Redis has reached maxmemory and rejects new messages; nothing was stored."""


class ServerRefused(GroupQueueError):
    """The server rejected the command; check its ACL rules and its log."""


class WrongKeyType(GroupQueueError):
    """One of the queue's keys has an unexpected Redis type; nothing was written."""

    key = ""
    """The name of the key, if the server reported it."""


MAX_DELAY_SECONDS = 10**9


def _validate_delay(name: str, value: object) -> float:
    seconds = to_seconds(value)
    if not isinstance(seconds, int | float):
        raise InvalidArgument(
            f"{name} delay must be seconds (an int or float), a timedelta or {DURATION_HINT},"
            f" got {value!r}"
        )
    if abs(seconds) <= MAX_DELAY_SECONDS:
        return max(seconds, 0)  # `due - now` is negative if that time has just passed.
    raise InvalidArgument(
        f"{name} delay must be at most {MAX_DELAY_SECONDS} seconds, got {value!r}"
    )


# Handler calls -------------------------------------------------------------------


class HandlerTimeout(GroupQueueError, TimeoutError):
    """A handler call exceeded its timeout.

    The worker creates this exception to report the timeout; it isn't raised inside the handler. A
    timeout counts as a crash, so by default the message is delivered again. To make timeouts final,
    name this class in the handler's `on_error`. Entries for its base classes, such as
    `TimeoutError` or `Exception`, don't match it, and it is never treated as a transient error.

    Example::

        @handler("reports.build", timeout=60, on_error={HandlerTimeout: {"max_attempts": 1}})
        def build_report(delivery: Delivery) -> None: ...
    """

    def __init__(self, message: str = "the handler call exceeded its timeout") -> None:
        super().__init__(message)


class TaskCancelled(GroupQueueError):
    """The task was cancelled."""


class CallEnded(GroupQueueError):
    """An asyncio task queried the database or published after its handler call had ended.

    A task that a handler starts shares the call's transaction and the state that middleware set up,
    such as the current tenant. Once the call has rolled back or left required middleware, the
    task's queries and messages would bypass both, so they raise this exception instead. They also
    do after a timeout, when they could overtake the group's next message.

    Start a task that must outlive the call in a fresh `Context`::

        asyncio.create_task(coro, context=contextvars.Context())
    """

    def __init__(
        self,
        message: str = (
            "this asyncio task cannot query the database or publish, because the handler call that"
            " started it has ended. Await the task in the handler, or start it in a fresh Context:"
            " asyncio.create_task(coro, context=contextvars.Context())"
        ),
    ) -> None:
        super().__init__(message)


# Raised by handlers --------------------------------------------------------------

_created: ContextVar[set[str] | None] = ContextVar("groupqueue_created_exceptions", default=None)
"""The class names of each Retry, Snooze and Reject that the running call has created.

The set is changed in place, because the call's asyncio tasks and threads copy its context.
"""


def _record_creation(error: GroupQueueError) -> None:
    created = _created.get()
    if created is None:
        return
    frame = sys._getframe().f_back
    while frame:
        if frame.f_code.co_filename == "<frozen importlib._bootstrap>":
            return  # The call is importing a module that keeps an instance for later.
        frame = frame.f_back
    created.add(type(error).__name__)


class Retry(GroupQueueError):
    """Raise in a handler to fail the attempt and retry the message after a delay.

    The message stays at the head of its group.

    Args:
        delay: Seconds, a timedelta or a string such as `"15m"`. Defaults to the backoff. A
            negative delay counts as 0.
        reason: Explanation shown to operators.

    Attributes:
        delay_seconds: The delay in seconds, or None to use the backoff.

    Raises:
        InvalidArgument: If the delay is more than a billion seconds.
    """

    delay_seconds: float | None = None  # A subclass might not call __init__().

    def __init__(self, delay: Duration | None = None, reason: str = "asked for") -> None:
        _record_creation(self)
        super().__init__(reason)
        self.delay_seconds = None if delay is None else _validate_delay("Retry", delay)


class Snooze(GroupQueueError):
    """Raise in a handler to postpone the message without using up an attempt.

    Args:
        until: Seconds from now, a timedelta, a string such as `"15m"` or a datetime. A time in
            the past counts as now.

    Attributes:
        delay_seconds: The delay in seconds.

    Raises:
        InvalidArgument: If the datetime is naive although USE_TZ is enabled, or the delay is
            more than a billion seconds.
    """

    delay_seconds: float = 1.0

    def __init__(self, until: Duration | datetime.datetime) -> None:
        _record_creation(self)
        if isinstance(until, datetime.datetime):
            due = to_aware(until)
            if due is None:
                raise InvalidArgument(
                    f"Snooze requires an aware datetime when USE_TZ is enabled, got {until!r}"
                )
            until = max(0.0, (due - datetime.datetime.now(tz=datetime.UTC)).total_seconds())
        self.delay_seconds = _validate_delay("Snooze", until)
        super().__init__(f"snoozed for {self.delay_seconds:g} seconds")


class Reject(GroupQueueError):
    """Raise in a handler to skip the remaining attempts and apply ON_EXHAUSTED immediately.

    Attributes:
        reason: Short code recorded with the halted group or dead letter.
    """

    reason: str = "rejected"

    def __init__(self, reason: str = "rejected") -> None:
        _record_creation(self)
        self.reason = str(reason)
        super().__init__(self.reason)
