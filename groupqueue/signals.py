"""Which signals does groupqueue send, and how are receivers called?

The sender of every `message_…`, `group_…` and `lease_…` signal is the Handler of
the message's topic, so that a receiver can be connected for one handler alone:

    @receiver(message_failed, sender=order_paid)
    def tell_finance(sender, delivery, error, **kwargs): ...

The sender is None when this process has no handler of the topic, as in a project that
only publishes. Receivers connected without a sender are called all the same. The
sender of the `worker_…` signals is the class that runs the worker.

An error in a receiver is logged under "groupqueue". It affects neither the message nor the
other receivers.

Most receivers run in the thread where the event happens, which waits for them: they must be
quick. Some threads must not wait. For them the thread "groupqueue-signals" calls the receivers:
when a lease is lost while a handler runs, when a handler runs out of time, and when a worker
process ends, which waits for a second.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable
from typing import Any

from django.dispatch import Signal

from groupqueue import forks
from groupqueue.core.calls import RemovedMessage

log = logging.getLogger("groupqueue")

message_published = Signal()
"""A message is stored. Arguments: `message_id`, `group`, `topic`, `queue`, all str.

Inside a transaction it is sent after the commit. It is not sent for messages that were
refused."""

message_started = Signal()
"""A handler is about to be called. Arguments: `delivery`."""

message_succeeded = Signal()
"""A handler returned, or had acknowledged the message of a batch before it raised an error.
Arguments: `delivery`, `duration_seconds` (of the call)."""

message_failed = Signal()
"""A handler raised an error or ran out of time. Arguments: `delivery`, `error` (the
exception), `duration_seconds`, `retry_seconds` (the wait before the next attempt, or
None when the message is exhausted)."""

message_expired = Signal()
"""A message was too old to be delivered and was dropped. Arguments: `message_id`, `group`,
`queue`, all str; the sender is None."""

message_dead = Signal()
"""A message was set aside as a dead letter. Arguments: `delivery` (None when the stored
bytes cannot be decoded, and for messages set aside with the head of their group), `message_id`,
`group`, `queue`, `reason` (a word such as "max_attempts", "poison", "group" or the one given
to Reject), `error` (text, perhaps empty) and `exception` (what was raised, with its traceback;
None when no code has raised anything, as for "poison" and "group")."""

group_halted = Signal()
"""A group is halted until an operator resumes it. Arguments: as for message_dead."""

lease_lost = Signal()
"""A worker has lost the lease of a message that it handles, or has handled and not settled yet.
Arguments: `delivery`."""

worker_started = Signal()
"""A worker process is about to make its first claim. Arguments: `worker_id`, `queues` (names)."""

worker_stopping = Signal()
"""A worker process takes no new messages. Arguments: `worker_id`, `queues`, `reason` (a word)."""

worker_stopped = Signal()
"""A worker process has handed back all its leases. Arguments: `worker_id`, `queues`."""


def send(signal: Signal, sender: object, **arguments: Any) -> None:
    """Call the receivers; returns at once when there are none. Never raises an Exception."""
    if not signal.receivers:
        return
    forks.check()
    try:
        _log_errors(signal.send_robust(sender, **arguments))
    except Exception as error:  # Such as for an async receiver, called within an event loop.
        _log_error(None, error)


def send_expired(queue: str, expired: Iterable[RemovedMessage]) -> None:
    """Send message_expired for the messages that a turn has dropped."""
    for message in expired:
        send(message_expired, None, message_id=message.id, group=message.group, queue=queue)


def send_dead_lettered(queue: str, dead_lettered: Iterable[RemovedMessage]) -> None:
    """Send message_dead for messages that were dead-lettered with the head of their group."""
    for message in dead_lettered:
        send(
            message_dead,
            None,
            delivery=None,
            message_id=message.id,
            group=message.group,
            queue=queue,
            reason="group",
            error="it waited behind a message that was given up",
            exception=None,
        )


async def asend(signal: Signal, sender: object, **arguments: Any) -> None:
    """Call the receivers from a coroutine; Django runs sync ones in a thread."""
    if not signal.receivers:
        return
    forks.check()
    try:
        _log_errors(await signal.asend_robust(sender, **arguments))
    except Exception as error:
        _log_error(None, error)


def _log_errors(responses: Iterable[tuple[Any, Any]]) -> None:
    for receiver, response in responses:
        if isinstance(response, Exception):
            _log_error(receiver, response)


def _log_error(receiver: object, error: Exception) -> None:
    name = getattr(receiver, "__qualname__", None) or repr(receiver)
    log.error(
        "a receiver of a signal raised an error",
        exc_info=error,
        extra={"action": "signal_receiver_failed", "receiver": name},
    )


@forks.after_fork
def _unlock_after_fork() -> None:
    """Replace the signals' locks: one that another thread had at the fork would stay locked."""
    for signal in globals().values():
        if isinstance(signal, Signal):
            signal.lock = threading.Lock()
