"""Cancel one message of a known group, or find the messages to cancel."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.inspection import MessageSource, ScanPosition
from groupqueue.core.calls.tasks import Cancellation
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.stored_messages import decode_message
from groupqueue.core.messages import get_group_name, split_element

GetResultMs = Callable[[str, Any], int | None]
"""Returns a task's result retention, given its topic and payload, or None for other messages."""

# Messages move from the first to the second. Halted heads come last, because removing one lets the
# rest of its group run.
_SOURCES: tuple[MessageSource, ...] = ("scheduled", "queued", "halted")


def cancel(prefix: str, request: Cancellation, cursor: str = "") -> Flow[tuple[str, str]]:
    """Return the last status of `cancel_message`, and a cursor for earlier messages."""
    status = "more"
    while status == "more":
        status, cursor = yield calls.tasks.cancel_message(prefix, request, cursor)
    return status, cursor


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
            request = Cancellation(group, message.id, retention_ms, dedup_ms=dedup_ms)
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
            rows, position = yield calls.inspection.scan_messages(prefix, source, limit, position)
            for name, element, _ in rows:
                visit(source, name, element)
