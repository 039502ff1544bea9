"""Look up the status of resumed or redriven messages."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.snapshot import decode_text
from groupqueue.core.messages import split_element

PAGE_SIZE = 100
MAX_DEAD_LETTERS_SCANNED = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageStatus:
    """The current status of a message.

    Attributes:
        state: "waiting", "trying" (being handled), "retried" (waiting for a retry), "halted",
            "dead" or "handled" (no longer in the queue).
        error: The last error message, if any.
    """

    state: Literal["waiting", "trying", "retried", "halted", "dead", "handled"]
    error: str = ""


HANDLED = MessageStatus(state="handled")


def read_statuses(
    prefix: str, messages: Sequence[tuple[str, str]]
) -> Flow[tuple[MessageStatus, ...]]:
    """Read the status of messages given as (group, id) pairs.

    Messages that have left their group are looked up in the newest 500 dead letters.
    """
    statuses = yield from read_queued_statuses(prefix, messages)
    ids = [message_id for _, message_id in messages]
    missing = {
        message_id for message_id, status in zip(ids, statuses, strict=True) if status is None
    }
    dead: dict[str, MessageStatus] = {}
    if missing:
        dead = (
            yield from scan_dead_letters(prefix, missing, limit=MAX_DEAD_LETTERS_SCANNED)
        ).statuses
    return tuple(
        status or dead.get(message_id, HANDLED)
        for message_id, status in zip(ids, statuses, strict=True)
    )


def read_queued_statuses(
    prefix: str, messages: Sequence[tuple[str, str]]
) -> Flow[list[MessageStatus | None]]:
    """Read the status of each message, or None if it is no longer in its group."""
    statuses: list[MessageStatus | None] = []
    while len(statuses) < len(messages):
        batch = messages[len(statuses) : len(statuses) + calls.MAX_FOLLOWED_PER_CALL]
        statuses += yield calls.follow(prefix, batch, _decode_statuses)
    return statuses


class DeadLetterScan(NamedTuple):
    """The requested messages that were found among the dead letters."""

    statuses: dict[str, MessageStatus]
    newest: str
    """The newest entry id seen, to pass as `after` in the next scan."""


def scan_dead_letters(
    prefix: str, message_ids: Collection[str], *, after: str = "", limit: float = float("inf")
) -> Flow[DeadLetterScan]:
    """Search the dead letters newer than `after` for message ids, newest first."""
    statuses: dict[str, MessageStatus] = {}
    start, newest, count = "+", after, 0
    while start and count < limit and len(statuses) < len(message_ids):
        page: list[_DeadLetterRow] = yield calls.letters(
            prefix,
            start,
            f"({after}" if after else "-",
            PAGE_SIZE,
            newest_first=True,
            decode=_decode_dead_letters,
        )
        if page and not count:
            newest = page[0].entry
        count += len(page)
        statuses |= {row.id: row.status for row in page if row.id in message_ids}
        start = f"({page[-1].entry}" if len(page) == PAGE_SIZE else ""
    return DeadLetterScan(statuses, newest)


class _DeadLetterRow(NamedTuple):
    entry: str
    id: str
    status: MessageStatus


def _decode_statuses(reply: Any) -> list[MessageStatus | None]:
    return [
        None
        if state == b"gone"
        else MessageStatus(state=decode_text(state), error=decode_text(error))  # type: ignore[arg-type]
        for state, error in reply
    ]


def _decode_dead_letters(reply: Any) -> list[_DeadLetterRow]:
    rows = []
    for entry, pairs in reply[1]:
        fields = calls.pairs_to_dict(pairs)
        error = fields.get("error") or fields.get("reason", b"")
        message_id = split_element(fields.get("element", b""))[0]
        rows.append(
            _DeadLetterRow(
                decode_text(entry),
                message_id,
                MessageStatus(state="dead", error=decode_text(error)),
            )
        )
    return rows
