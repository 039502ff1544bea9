"""Cancel or reschedule a message that Redis doesn't have yet, or raise an error that says why."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from django.db import connections

from groupqueue.core.messages import Envelope
from groupqueue.exceptions import InvalidArgument, ServerUnavailable
from groupqueue.outbox import own_connections, row_inspector
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.publishing import sending, transactions


def retry_if_unsent(queue: str, message_id: str, action: Callable[[], bool]) -> bool:
    """Send a message that an action hasn't found in Redis, and run the action again.

    The result is only False if the message isn't on its way to the schedule either.
    """
    uncommitted = transactions.find_unsent(queue, message_id)
    if uncommitted:
        if not _has_due_time(uncommitted) or _is_in_test_case():
            return False
        raise InvalidArgument(
            f"message {message_id} can't be changed until the transaction that published it has"
            " committed; use transaction.on_commit(), or groupqueue.tasks.cancel() to cancel a task"
        )
    if not get_outbox_databases(queue):
        return False

    # Look before running the action, because another process may send the message at any time. For
    # the same reason, the action must run again even if the message no longer has a row.
    absent = try_to_send(queue, message_id)
    if action():
        return True
    if absent and _has_due_time(absent):
        raise ServerUnavailable(
            f"nothing was changed, because message {message_id} is in the database and could not"
            " be sent to Redis yet; try again"
        )
    return False


def try_to_send(queue: str, message_id: str) -> Envelope | None:
    """Send a committed message's row, and return the message if Redis still doesn't have it."""
    send = partial(_send_and_find, queue, message_id)
    return own_connections.run_with_new_snapshot(send, get_outbox_databases(queue))


def _send_and_find(queue: str, message_id: str) -> Envelope | None:
    sending.send_committed(queue, [message_id])
    return row_inspector.find_absent(queue, message_id)


def _has_due_time(envelope: Envelope) -> bool:
    return bool(envelope.options and envelope.options.due)


def _is_in_test_case() -> bool:
    """Return whether a TestCase has opened a transaction, which it will never commit."""
    return any(
        getattr(block, "_from_testcase", False)
        for connection in connections.all(initialized_only=True)
        for block in connection.atomic_blocks
    )
