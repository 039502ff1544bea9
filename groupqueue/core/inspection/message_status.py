"""Look up the status of resumed or redriven messages."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.inactive_message_finder import read_outcomes
from groupqueue.core.inspection.message_existence import find_stored
from groupqueue.core.inspection.snapshot import decode_text
from groupqueue.core.messages import split_element
from groupqueue.core.shard_router import Shards
from groupqueue.exceptions import ServerUnavailable

PAGE_SIZE = 100
MAX_DEAD_LETTERS_SCANNED = 500

State = Literal[
    "waiting",
    "trying",
    "retried",
    "halted",
    "dead",
    "handled",
    "declined",
    "superseded",
    "expired",
    "cancelled",
    "gone",
    "unknown",
]
FINAL_OUTCOMES = ("handled", "declined", "superseded", "expired", "cancelled")
"""Final outcomes. Dead-lettering isn't final, because the message can be redriven."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageStatus:
    """The current status of a message.

    Attributes:
        state: "waiting", "trying" (being handled), "retried" (waiting for a retry), "halted",
            "dead", "handled", "declined" (ended by an expected error), "superseded", "expired",
            "cancelled", "gone" (not in its group, and there is no record of its outcome) or
            "unknown" (the search was incomplete).
        error: The last error message, if any.
    """

    state: State
    error: str = ""

    @property
    def is_missing(self) -> bool:
        """Whether neither the message nor a record of its outcome was found."""
        return self.state in ("gone", "unknown")


def parse_status(state: str, error: str = "") -> MessageStatus:
    """Build a status from a script's reply or a recorded outcome."""
    states = {name: name for name in get_args(State)} | {"skipped": "dead"}
    return MessageStatus(state=states.get(state, "gone"), error=error)


def read_statuses(
    prefix: str, messages: Sequence[tuple[str, str]]
) -> Flow[tuple[MessageStatus, ...]]:
    """Read the status of each (group, id) pair, even if the message is far back in its group.

    If a message has left its group, its outcome is looked up in three places: its receipt (a
    temporary record of the outcome), the 500 newest dead letters and the history. If a message is
    still queued, a receipt is created for it, so that a later call can report its outcome.
    """
    messages = [(group, message_id) for group, message_id in messages]  # Lists aren't hashable.
    watched = 0
    while watched < len(messages):
        batch = messages[watched : watched + calls.common.MAX_FOLLOWED_PER_CALL]
        watched += yield calls.history.open_receipts(prefix, batch)
    statuses = dict(zip(messages, (yield from read_queued_statuses(prefix, messages)), strict=True))
    if unresolved := [message for message, status in statuses.items() if status.state == "unknown"]:
        stored = yield from find_stored(prefix, unresolved, include_dead=False)
        # The messages may have been delivered during the scan.
        statuses.update(
            zip(unresolved, (yield from read_queued_statuses(prefix, unresolved)), strict=True)
        )
        for message in unresolved:
            if stored is not None and statuses[message].state == "unknown":
                statuses[message] = parse_status("waiting" if message[1] in stored else "gone")
    left = [key for key, status in statuses.items() if status.is_missing or status.state == "dead"]
    dead, _ = yield from scan_dead_letters(
        prefix, {message_id for _, message_id in left}, limit=MAX_DEAD_LETTERS_SCANNED
    )
    statuses |= {message: dead[message[1]] for message in left if message[1] in dead}
    missing = [message for message in left if statuses[message].is_missing]
    for message, outcome in (yield from read_outcomes(prefix, missing)).items():
        if outcome in FINAL_OUTCOMES:
            statuses[message] = parse_status(outcome)
    return tuple(statuses[message] for message in messages)


def read_queued_statuses(
    prefix: str, messages: Sequence[tuple[str, str]]
) -> Flow[list[MessageStatus]]:
    """Read the status of each message, searching only the first 1,000 messages of its group.

    If a message has a receipt (a temporary record of its outcome), that outcome is returned.
    """
    statuses: list[MessageStatus] = []
    while len(statuses) < len(messages):
        batch = messages[len(statuses) : len(statuses) + calls.common.MAX_FOLLOWED_PER_CALL]
        rows = yield calls.inspection.message_status(prefix, batch)
        statuses += (parse_status(decode_text(state), decode_text(error)) for state, error in rows)
    return statuses


def read_activity(shards: Shards, messages: Sequence[tuple[str, str]]) -> Flow[dict[str, str]]:
    """Return "running" or "retrying", by id, for the (group, id) pairs that are in those states."""

    def read(prefix: str, indexes: list[int]) -> Flow[Sequence[MessageStatus]]:
        return read_queued_statuses(prefix, [messages[index] for index in indexes])

    try:
        statuses = yield from shards.run_for_groups([group for group, _ in messages], read)
    except ServerUnavailable:  # The caller can still list the messages that it has read.
        return {}
    names = {"trying": "running", "retried": "retrying"}
    return {
        message_id: names[status.state]
        for (_, message_id), status in zip(messages, statuses, strict=True)
        if status.state in names
    }


def scan_dead_letters(
    prefix: str, message_ids: Collection[str], *, after: str = "", limit: float = float("inf")
) -> Flow[tuple[dict[str, MessageStatus], str]]:
    """Search the dead letters newer than `after` for message ids, newest first.

    Return their statuses, and the newest entry id seen, to pass as `after` in the next scan.
    """
    statuses: dict[str, MessageStatus] = {}
    start, end, newest, count = "+", f"({after}" if after else "-", after, 0
    while start and count < limit and len(statuses) < len(message_ids):
        _, page, has_more, *_ = yield calls.dead_letters.letters(
            prefix, start, end, PAGE_SIZE, newest_first=True, decode=list, with_tracebacks=False
        )
        if page and not count:
            newest = decode_text(page[0][0])
        count += len(page)
        for fields in (calls.common.pairs_to_dict(pairs) for _entry, pairs in page):
            if (message_id := split_element(fields.get("element", b""))[0]) in message_ids:
                error = decode_text(fields.get("error") or fields.get("reason", b""))
                statuses[message_id] = MessageStatus(state="dead", error=error)
        start = f"({decode_text(page[-1][0])}" if has_more else ""
    return statuses, newest
