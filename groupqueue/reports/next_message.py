"""Find the message that waits for another, and so runs if an operator removes that one."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.inspection.stored_messages import StoredMessage
from groupqueue.exceptions import GroupQueueError
from groupqueue.queues import Queue
from groupqueue.reports.message_details import MessageDetails


def find_next_message(
    group: GroupView, messages: Sequence[StoredMessage], message_id: str
) -> StoredMessage | None:
    """Return the message that waits for another, if both are among some of a group's messages."""
    if group.width or group.is_started:  # A concurrent group's messages don't wait for each other.
        return None
    for message, following in pairwise(messages):
        if message.id == message_id:
            return following
    return None


def read_next_message(queue: Queue, details: MessageDetails) -> StoredMessage | None:
    """Return the message that waits for another, or None if there is none or it can't be read."""
    if not (details.location and details.explanation):
        return None
    group = details.explanation.group
    position = details.location.ahead
    if group.depth <= position + 1:
        return None
    try:
        page = queue.peek(details.group, start=position, limit=2)
    except GroupQueueError:
        return None
    return find_next_message(group, page.messages, details.id)
