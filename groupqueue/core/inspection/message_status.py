"""What has become of messages that an operator sent on their way again?"""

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
    """What has become of a message."""

    state: Literal["waiting", "trying", "retried", "halted", "dead", "handled"]
    """retried: it has failed and is tried again later. handled: it has left the queue."""
    error: str = ""
    """Its last error, if it had one."""


HANDLED = MessageStatus(state="handled")


def read_statuses(
    prefix: str, messages: Sequence[tuple[str, str]]
) -> Flow[tuple[MessageStatus, ...]]:
    """Tell what has become of messages, given by group and id.

    Those that are in no group any more are looked for among the newest 500 dead letters.
    """
    fates = yield from read_queued_statuses(prefix, messages)
    ids = [identifier for _, identifier in messages]
    gone = {identifier for identifier, fate in zip(ids, fates, strict=True) if fate is None}
    died: dict[str, MessageStatus] = {}
    if gone:
        died = (yield from scan_dead_letters(prefix, gone, most=MAX_DEAD_LETTERS_SCANNED)).fates
    return tuple(
        fate or died.get(identifier, HANDLED) for identifier, fate in zip(ids, fates, strict=True)
    )


def read_queued_statuses(
    prefix: str, messages: Sequence[tuple[str, str]]
) -> Flow[list[MessageStatus | None]]:
    """Tell what groups know of their messages; None of those that they do not have."""
    fates: list[MessageStatus | None] = []
    while len(fates) < len(messages):
        asked = messages[len(fates) : len(fates) + calls.MAX_FOLLOWED_PER_CALL]
        fates += yield calls.follow(prefix, asked, _decode_fates)
    return fates


class DeadLetterScan(NamedTuple):
    """Which messages are dead letters, as far as they were asked for."""

    fates: dict[str, MessageStatus]
    newest: str
    """The entry id of the newest dead letter; that from which on they were read, if none is."""


def scan_dead_letters(
    prefix: str, wanted: Collection[str], *, after: str = "", most: float = float("inf")
) -> Flow[DeadLetterScan]:
    """Look for messages among the dead letters behind an entry, from the newest on."""
    fates: dict[str, MessageStatus] = {}
    start, newest, count = "+", after, 0
    while start and count < most and len(fates) < len(wanted):
        page: list[_Death] = yield calls.letters(
            prefix,
            start,
            f"({after}" if after else "-",
            PAGE_SIZE,
            newest_first=True,
            decode=_decode_deaths,
        )
        if page and not count:
            newest = page[0].entry
        count += len(page)
        fates |= {death.id: death.fate for death in page if death.id in wanted}
        start = f"({page[-1].entry}" if len(page) == PAGE_SIZE else ""
    return DeadLetterScan(fates, newest)


class _Death(NamedTuple):
    entry: str
    id: str
    fate: MessageStatus


def _decode_fates(reply: Any) -> list[MessageStatus | None]:
    return [
        None
        if word == b"gone"
        else MessageStatus(state=decode_text(word), error=decode_text(error))  # type: ignore[arg-type]
        for word, error in reply
    ]


def _decode_deaths(reply: Any) -> list[_Death]:
    found = []
    for entry, pairs in reply[1]:
        fields = calls.pairs_to_dict(pairs)
        error = fields.get("error") or fields.get("reason", b"")
        identifier = split_element(fields.get("element", b""))[0]
        found.append(
            _Death(
                decode_text(entry),
                identifier,
                MessageStatus(state="dead", error=decode_text(error)),
            )
        )
    return found
