"""What has become of messages that an operator sent on their way again?"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.snapshot import text
from groupqueue.core.messages import split_element

LETTERS_PER_CALL = 100
MOST_LETTERS = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class Fate:
    """What has become of a message."""

    state: Literal["waiting", "trying", "retried", "halted", "dead", "handled"]
    """retried: it has failed and is tried again later. handled: it has left the queue."""
    error: str = ""
    """Its last error, if it had one."""


HANDLED = Fate(state="handled")


def follow_messages(prefix: str, messages: Sequence[tuple[str, str]]) -> Flow[tuple[Fate, ...]]:
    """Tell what has become of messages, given by group and id.

    Those that are in no group any more are looked for among the newest 500 dead letters.
    """
    fates = yield from ask_groups(prefix, messages)
    ids = [identifier for _, identifier in messages]
    gone = {identifier for identifier, fate in zip(ids, fates, strict=True) if fate is None}
    died: dict[str, Fate] = {}
    if gone:
        died = (yield from read_deaths(prefix, gone, most=MOST_LETTERS)).fates
    return tuple(
        fate or died.get(identifier, HANDLED) for identifier, fate in zip(ids, fates, strict=True)
    )


def ask_groups(prefix: str, messages: Sequence[tuple[str, str]]) -> Flow[list[Fate | None]]:
    """Tell what groups know of their messages; None of those that they do not have."""
    fates: list[Fate | None] = []
    while len(fates) < len(messages):
        asked = messages[len(fates) : len(fates) + calls.MAX_FOLLOWED_PER_CALL]
        fates += yield calls.follow(prefix, asked, _decode_fates)
    return fates


class Deaths(NamedTuple):
    """Which messages are dead letters, as far as they were asked for."""

    fates: dict[str, Fate]
    newest: str
    """The entry id of the newest dead letter; that from which on they were read, if none is."""


def read_deaths(
    prefix: str, wanted: Collection[str], *, after: str = "", most: float = float("inf")
) -> Flow[Deaths]:
    """Look for messages among the dead letters behind an entry, from the newest on."""
    fates: dict[str, Fate] = {}
    start, newest, count = "+", after, 0
    while start and count < most and len(fates) < len(wanted):
        page: list[_Death] = yield calls.letters(
            prefix,
            start,
            f"({after}" if after else "-",
            LETTERS_PER_CALL,
            newest_first=True,
            decode=_decode_deaths,
        )
        if page and not count:
            newest = page[0].entry
        count += len(page)
        fates |= {death.id: death.fate for death in page if death.id in wanted}
        start = f"({page[-1].entry}" if len(page) == LETTERS_PER_CALL else ""
    return Deaths(fates, newest)


class _Death(NamedTuple):
    entry: str
    id: str
    fate: Fate


def _decode_fates(reply: Any) -> list[Fate | None]:
    return [
        None if word == b"gone" else Fate(state=text(word), error=text(error))  # type: ignore[arg-type]
        for word, error in reply
    ]


def _decode_deaths(reply: Any) -> list[_Death]:
    found = []
    for entry, pairs in reply[1]:
        fields = calls.named(pairs)
        error = fields.get("error") or fields.get("reason", b"")
        identifier = split_element(fields.get("element", b""))[0]
        found.append(_Death(text(entry), identifier, Fate(state="dead", error=text(error))))
    return found
