"""Signals sent during the lifecycle of messages and workers.

The sender of message, group and lease signals is the `Handler` of the message's topic, so a
receiver can subscribe to a single handler::

    @receiver(message_failed, sender=order_paid)
    def notify_finance(sender, delivery, error, **kwargs): ...

The sender is None if the topic has no handler in this process, as in a project that only
publishes. Receivers connected without a sender are still called. The sender of worker signals is
the worker class.

An exception in a receiver is logged to the "groupqueue" logger. It affects neither the message nor
the other receivers.

Most receivers run in the thread that sends the signal and block it, so keep them fast. When a
running handler loses its lease, when Redis has lost data, and during worker shutdown, receivers run
in the "groupqueue-signals" thread instead. A worker that is shutting down waits for them until its
shutdown timeout.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from django.dispatch import Signal

from groupqueue.common import fork_safety
from groupqueue.common.trace_suppression import resume_tracing
from groupqueue.core.exception_chains import get_exc_info
from groupqueue.core.messages import Envelope
from groupqueue.registry import get_handler

if TYPE_CHECKING:
    from groupqueue.core.calls.worker import RemovedMessage

log = logging.getLogger("groupqueue")

message_published = Signal()
"""Sent after a message is stored. Inside a transaction, that is after the commit.

It is not sent for rejected messages.

Args:
    message_id (str): Id of the message.
    group (str): Name of the group.
    topic (str): Topic of the message.
    queue (str): Name of the queue.
"""

message_started = Signal()
"""Sent before a handler is called.

Args:
    delivery (Delivery): The delivery to be handled.
"""

message_succeeded = Signal()
"""Sent after a handler returns, and for batch messages acknowledged before an exception.

Args:
    delivery (Delivery): The delivery that was handled.
    duration_seconds (float): Duration of the handler call.
"""

message_failed = Signal()
"""Sent when a handler raises an exception or times out.

For a timeout, it is sent once a cancelled async handler has ended. If the process had to exit, it
is sent by the worker that claims the message next, provided that the message was the known cause.

It is not sent if the worker finds that a failed task has been cancelled.

Args:
    delivery (Delivery): The delivery that failed.
    error (BaseException): The exception, which is a `HandlerTimeout` for a timeout.
    duration_seconds (float): Duration of the handler call.
    retry_seconds (float | None): Delay before the next attempt, or None if no attempts remain.
"""

message_expired = Signal()
"""Sent when an expired message is dropped. The sender is None.

Args:
    message_id (str): Id of the message.
    group (str): Name of the group.
    queue (str): Name of the queue.
"""

message_dead = Signal()
"""Sent when a message is moved to the dead letters.

Args:
    delivery (Delivery | None): The delivery. None if the message cannot be decoded, or was
        dead-lettered along with the head of its group.
    message_id (str): Id of the message.
    group (str): Name of the group.
    queue (str): Name of the queue.
    reason (str): A code such as "max_attempts", "poison", "timeout" or "group", or the reason
        passed to `Reject`.
    error (str): Description of the error. May be empty.
    exception (BaseException | None): The exception, with its traceback. None if nothing was
        raised, as for "group" or after a crash.
"""

group_halted = Signal()
"""Sent when a failed message halts its group. Has the same arguments as `message_dead`."""

lease_lost = Signal()
"""Sent when a worker loses the lease on a message that is running or not yet settled.

Args:
    delivery (Delivery): The affected delivery.
"""

data_lost = Signal()
"""Sent by each worker process that finds that a shard has lost writes. The sender is None.

Args:
    queue (str): Name of the queue.
    shard (int): Number of the shard, which is 0 if the queue isn't sharded.
    detected_at (datetime): When the loss was first detected. The same in every process.
"""

worker_started = Signal()
"""Sent before a worker process makes its first claim.

Args:
    worker_id (str): Id of the worker process.
    queues (Sequence[str]): Names of its queues.
"""

worker_stopping = Signal()
"""Sent when a worker process stops claiming messages.

Args:
    worker_id (str): Id of the worker process.
    queues (Sequence[str]): Names of its queues.
    reason (str): Short code for the cause of the shutdown.
"""

worker_stopped = Signal()
"""Sent after a worker process has released all its leases.

Args:
    worker_id (str): Id of the worker process.
    queues (Sequence[str]): Names of its queues.
"""


def connect_first(signal: Signal, receiver: Callable[..., Any], sender: object = None) -> None:
    """Connect one of the worker's receivers ahead of the project's, which are imported earlier."""
    signal.connect(receiver, sender)
    with signal.lock:
        signal.receivers.insert(0, signal.receivers.pop())


def send(signal: Signal, sender: object, **arguments: Any) -> None:
    """Send a signal, logging exceptions from receivers instead of raising them."""
    if not signal.receivers:
        return
    fork_safety.check()
    try:
        with resume_tracing():
            _log_errors(signal.send_robust(_get_sender(sender), **arguments))
    except Exception as error:  # For example, an async receiver called inside an event loop.
        _log_error(None, error)


def send_published_signals(
    queue: str, envelopes: Sequence[Envelope], skipped: Collection[int]
) -> None:
    """Send `message_published` for each stored message."""
    for sender, arguments in published_signal_arguments(queue, envelopes, skipped):
        send(message_published, sender, **arguments)


def published_signal_arguments(
    queue: str, envelopes: Sequence[Envelope], skipped: Collection[int]
) -> Iterator[tuple[object, dict[str, str]]]:
    """Yield the sender and arguments of `message_published` for each stored message.

    Yields nothing if the signal has no receivers.
    """
    if not message_published.receivers:
        return
    for index, envelope in enumerate(envelopes):
        if index not in skipped:
            arguments = {
                "message_id": envelope.id,
                "group": envelope.group,
                "topic": envelope.topic,
                "queue": queue,
            }
            yield get_handler(envelope.topic), arguments


def send_expired(queue: str, expired: Iterable[RemovedMessage]) -> None:
    """Send `message_expired` for each message that a fetch dropped, and log any last error."""
    for message in expired:
        if message.error:
            is_ungrouped = message.group == message.id
            log.warning(
                "Message %s in queue %r failed and then expired%s. Last error: %r",
                message.id,
                queue,
                "" if is_ungrouped else f", so group {message.group!r} continues without it",
                message.error,
                extra={
                    "action": "expired_after_failure",
                    "queue": queue,
                    "group": message.group,
                    "message_id": message.id,
                },
            )
        send(message_expired, None, message_id=message.id, group=message.group, queue=queue)


def send_dead_lettered(queue: str, dead_lettered: Iterable[RemovedMessage]) -> None:
    """Send `message_dead` for messages that were dead-lettered along with their whole group.

    This happens when an earlier message in the group exhausts its attempts.
    """
    for message in dead_lettered:
        send(
            message_dead,
            None,
            delivery=None,
            message_id=message.id,
            group=message.group,
            queue=queue,
            reason="group",
            error="an earlier message in the group exhausted its attempts",
            exception=None,
        )


async def asend(signal: Signal, sender: object, **arguments: Any) -> None:
    """Async version of `send`. Django runs sync receivers in a thread."""
    if not signal.receivers:
        return
    fork_safety.check()
    try:
        _log_errors(await signal.asend_robust(_get_sender(sender), **arguments))
    except Exception as error:
        _log_error(None, error)


def _get_sender(sender: object) -> object:
    """Return the signal's sender. For a copy made by `Handler.variant()`, return the original."""
    return getattr(sender, "signal_sender", sender)


def _log_errors(responses: Iterable[tuple[Any, Any]]) -> None:
    for receiver, response in responses:
        if isinstance(response, Exception):
            _log_error(receiver, response)


def _log_error(receiver: object, error: Exception) -> None:
    name = getattr(receiver, "__qualname__", None) or repr(receiver)
    log.error(
        "Signal receiver raised an exception",
        exc_info=get_exc_info(error),
        extra={"action": "signal_receiver_failed", "receiver": name},
    )


@fork_safety.after_fork
def _unlock_after_fork() -> None:
    """Replace the signals' locks, which another thread may have held at the time of the fork."""
    for signal in globals().values():
        if isinstance(signal, Signal):
            signal.lock = threading.Lock()
