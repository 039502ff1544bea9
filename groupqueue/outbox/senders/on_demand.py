"""Send committed messages that a caller needs in Redis now, for example to reschedule them.

They may still be waiting for the relay or, with BACKGROUND_SEND, for any process's sender thread.
"""

from __future__ import annotations

from collections.abc import Sequence

from django.db import connections

from groupqueue.exceptions import ServerUnavailable
from groupqueue.outbox import own_connections, queries
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.row_inspector import translate_errors
from groupqueue.outbox.senders.commit import CommitSender
from groupqueue.transport.connections import get_transport
from groupqueue.transport.deadlines import shared_waits


def send(queue: str, message_ids: Sequence[str]) -> None:
    """Send the groups in which these messages are pending, within a publisher's usual limits.

    A row that can't be sent stays pending, and causes no error.
    """
    # No id has other characters, and databases reject some of them.
    ids = [text for text in message_ids if text.isascii() and text.isalnum()]
    for using in get_outbox_databases(queue):
        with translate_errors(using, ServerUnavailable):
            group_keys = {key for (key,) in queries.find(using, ids, "group_key")}
        if not group_keys:
            continue
        sender = _GroupSender(queue, using, group_keys)
        # In the caller's transaction, a sender would also send rows that may yet be rolled back.
        has_manual_commits = own_connections.has_manual_commits(using)
        if has_manual_commits or own_connections.can_bypass_transactions([using]):
            if own_connections.are_supported(using):
                own_connections.run(sender.send_groups, [using])
        elif not connections[using].in_atomic_block:
            sender.send_groups()


class _GroupSender(CommitSender):
    """Acts as a publisher to some groups, but has no messages of its own."""

    def __init__(self, queue: str, using: str, group_keys: set[str]) -> None:
        super().__init__(queue, using, get_transport(queue))
        self._group_keys = group_keys

    def send_groups(self) -> None:
        with shared_waits() as waits:
            self._try_to_send(waits)
            self._send_signals()

    def _get_group_keys(self, max_messages: int) -> set[str]:  # noqa: ARG002
        return self._group_keys
