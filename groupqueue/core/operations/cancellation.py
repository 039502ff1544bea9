"""Cancel messages whose groups are known, or find the messages to cancel."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.calls.common import OperatorAction, Reply
from groupqueue.core.calls.inspection import MessageSource, ScanPosition
from groupqueue.core.calls.tasks import Cancellation
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.stored_messages import decode_message
from groupqueue.core.messages import get_group_name, split_element
from groupqueue.core.shard_router import Shards

MAX_BATCH_SIZE = 100
"""How many messages to cancel in one action."""

GetResultMs = Callable[[str, Any], int | None]
"""Returns a task's result retention, given its topic and payload, or None for other messages."""

# Messages move from the first to the second. Halted heads come last, because removing one lets the
# rest of its group run.
_SOURCES: tuple[MessageSource, ...] = ("scheduled", "queued", "halted")


class Canceller:
    """Cancels batches of messages in order. A durable queue records a batch as one action.

    A message that already has a status is skipped, so a batch can be repeated after a shard has
    rejected one of its calls. After ServerUnavailable, Redis may have lost the cancellations, so
    start again with a new instance.
    """

    def __init__(self, list_names: Mapping[str, bytes] | None = None) -> None:
        self.statuses: dict[str, str] = {}
        """The final reply of `cancel_message` for each message so far, by id."""
        self._list_names = list_names or {}
        """By id, for messages that are cancelled from the back of their list to its front."""
        self._list_cursors: dict[bytes, str] = {}
        """Where each list's last message was found, so that the list is only searched once."""

    def cancel(self, shards: Shards, requests: Sequence[Cancellation]) -> Flow[list[str]]:
        """Cancel messages on their shards, and return their statuses."""

        def run(prefix: str, indexes: list[int]) -> Flow[list[str]]:
            return self.cancel_on_shard(prefix, [requests[index] for index in indexes])

        return shards.run_for_groups([request.group for request in requests], run)

    def cancel_on_shard(self, prefix: str, requests: Sequence[Cancellation]) -> Flow[list[str]]:
        """Like `cancel`, within a flow that has already been routed to its shard."""
        remaining = deque(requests)
        cursors: dict[str, str] = {}  # By id, for a search that takes several calls.

        def store_reply(call: ScriptCall[list[str]], message_id: str, reply: Reply) -> None:
            status, cursor = call.decode(reply)
            if status == "more":
                cursors[message_id] = cursor
                return
            self.statuses[message_id] = status
            list_name = self._list_names.get(message_id)
            if list_name and status != "gone":
                self._list_cursors[list_name] = cursor

        def get_next_call() -> ScriptCall[Any] | None:
            while remaining and remaining[0].id in self.statuses:
                remaining.popleft()
            if not remaining:
                return None
            request = remaining[0]
            list_cursor = self._list_cursors.get(self._list_names.get(request.id, b""), "")
            cursor = cursors.get(request.id, list_cursor)
            call: ScriptCall[Any] = calls.tasks.cancel_message(prefix, request, cursor)
            decode = partial(store_reply, call, request.id)
            return dataclasses.replace(call, decode=decode, action=action)

        ids = [request.id for request in requests if request.id not in self.statuses]
        action = OperatorAction(cancelled_ids=ids, is_immediate=True, get_next_call=get_next_call)
        while call := get_next_call():
            yield call
        return [self.statuses[request.id] for request in requests]


def cancel(prefix: str, request: Cancellation) -> Flow[str]:
    """Cancel one message, and return the last status of `cancel_message`."""
    [status] = yield from Canceller().cancel_on_shard(prefix, [request])
    return status


def ask_to_stop(prefix: str, request: Cancellation) -> Flow[str]:
    """Ask a task to stop if it is leased, without the database. Return the script's status."""
    call = calls.tasks.cancel_message(prefix, request._replace(asks_only=True))
    status, _cursor = yield dataclasses.replace(call, action=None)
    return str(status)


def find_messages(
    prefix: str,
    codec: Codec,
    topic: str,
    until_ms: int,
    get_result_ms: GetResultMs,
    *,
    dedup_ms: int,
) -> Flow[list[tuple[Cancellation, bytes]]]:
    """List a shard's messages of a topic or task that were published until the given time.

    Each comes with the name of its list, if it was queued. A list's messages are in reverse order.
    """
    found: dict[str, tuple[Cancellation, bytes]] = {}

    def add(source: MessageSource, name: bytes, element: bytes) -> None:
        message = decode_message(element, codec)
        if topic in (message.topic, message.name) and split_element(element)[1] <= until_ms:
            retention_ms = get_result_ms(message.topic, message.payload)
            group = get_group_name(name)
            request = Cancellation(group, message.id, retention_ms, dedup_ms=dedup_ms, topic=topic)
            found.setdefault(message.id, (request, name if source == "queued" else b""))

    yield from scan_unfinished(prefix, add)
    return list(found.values())


def scan_unfinished(
    prefix: str, visit: Callable[[MessageSource, bytes, bytes], None]
) -> Flow[None]:
    """Pass each message's source, list name and element to `visit`, in the order of cancelling.

    A message may be visited more than once.
    """
    for source in _SOURCES:
        position: ScanPosition | None = ScanPosition()
        while position:
            limit = calls.common.MAX_LISTED_PER_CALL
            rows, position = yield calls.inspection.scan_messages(
                prefix, "moving" if source == "queued" else source, limit, position
            )
            for name, element, _ in rows:
                visit(source, name, element)
