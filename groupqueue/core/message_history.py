"""The stored format of the history of finished messages.

Entries are stored in pages, so that a fetch records all of its messages with one command. The
separators are bytes that never occur in UTF-8:

    page   <number of entries> <run>...
    run    <entry>... FC <server time in µs> " " <worker>
    entry  FD <group> FE <id> FE <outcome> FE <attempts> FE <duration in µs, or ""> FE <label>
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

from groupqueue.core.display_names import split_label
from groupqueue.core.messages import from_epoch_ms

_UNLIMITED = 10**12
_ENTRY = re.compile(rb"([^\xfe]*)\xfe([^\xfe]*)\xfe(\w+)\xfe(\d{1,18})\xfe(\d{0,18})\xfe([^\xfe]*)")
_RUN_END = re.compile(rb"\xfc(\d{1,17}) ([^\xfd]*)")


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryEntry:
    """A finished message.

    Attributes:
        id: The message's id.
        group: The message's group.
        topic: The message's topic. Empty if it is unknown.
        name: A task's dotted path if it is known, otherwise the topic.
        outcome: "handled", "declined" (ended by an expected error), "superseded", "expired",
            "cancelled", "dead" (dead-lettered) or "skipped" (dead-lettered by an operator).
        attempts: Number of deliveries since the message was published, resumed or redriven.
        finished_at: The server time at which the message was removed from its group.
        duration_seconds: Duration of the final handler call, or None if no handler was called.
        worker: Id of the worker that settled the message, if any.
    """

    id: str
    group: str
    topic: str
    name: str
    outcome: str
    attempts: int
    finished_at: datetime.datetime
    duration_seconds: float | None
    worker: str


class History(NamedTuple):
    """Finished messages, returned by `Queue.history()`.

    Attributes:
        entries: The messages, newest first.
        since: The start of the recorded period, or None if the history is empty or disabled.
        is_complete: Whether these are all the matching entries.
    """

    entries: tuple[HistoryEntry, ...] = ()
    since: datetime.datetime | None = None
    is_complete: bool = True


class HistoryLimits(NamedTuple):
    """The retention limits from the HISTORY setting."""

    max_age_ms: int
    argument: str
    """The limits as the scripts expect them. See `open_history` in lua/history/_history.lua."""

    @classmethod
    def create(cls, seconds: float | None, count: int | None, *, is_json: bool) -> HistoryLimits:
        """Build the history's limits from a maximum age and a maximum number of entries.

        `is_json` says whether the queue uses the default JSON codec. If it does, the Lua scripts
        can read a message's topic from its body, and record it even if no worker received the
        message.
        """
        max_age_ms = _UNLIMITED if seconds is None else max(1, round(seconds * 1000))
        return cls(max_age_ms, f"{min(count or _UNLIMITED, _UNLIMITED)} {max_age_ms} {is_json:d}")


class RawEntry(NamedTuple):
    """An entry whose fields have not been decoded."""

    time_us: int
    worker: bytes
    data: bytes

    @property
    def key(self) -> tuple[bytes, bytes]:
        """The group and the message id."""
        group, _, rest = self.data.partition(b"\xfe")
        return group, rest.partition(b"\xfe")[0]

    def decode(self) -> HistoryEntry | None:
        """Return the entry, or None if it is malformed."""
        if not (match := _ENTRY.match(self.data)):
            return None
        group, message_id, outcome, attempts, duration_us, label = (
            field.decode(errors="replace") for field in match.groups()
        )
        topic, name = split_label(label)
        return HistoryEntry(
            id=message_id,
            group=group,
            topic=topic,
            name=name,
            outcome=outcome,
            attempts=int(attempts),
            finished_at=from_epoch_ms(self.time_us // 1000),
            duration_seconds=int(duration_us) / 1e6 if duration_us else None,
            worker=self.worker.decode(errors="replace"),
        )


def encode_entry(
    group: str, message_id: str, outcome: bytes, attempts: int, call: tuple[str, float | None]
) -> bytes:
    """Encode an entry. `call` is the handler's label and the call's duration in seconds."""
    label, seconds = call
    return b"\xfd%b\xfe%b\xfe%b\xfe%d\xfe%b\xfe%b" % (
        group.encode("utf-8", "replace"),
        message_id.encode("utf-8", "replace"),
        outcome,
        attempts,
        b"" if seconds is None else b"%d" % (seconds * 1e6),
        label.encode("utf-8", "replace"),
    )


def encode_page(entries: Sequence[RawEntry]) -> bytes:
    """Build a page from entries, oldest first."""
    parts = [b"%d" % len(entries)]
    for run, members in groupby(entries, key=lambda entry: entry[:2]):
        parts += (b"\xfd" + entry.data for entry in members)
        parts.append(b"\xfc%d %b" % run)
    return b"".join(parts)


def split_pages(pages: Iterable[bytes], containing: bytes = b"") -> Iterator[RawEntry]:
    """Yield the history entries that contain the text in `containing`, which must be lowercase.

    The entries of each page are yielded newest first.
    """
    for page in pages:
        parts = _RUN_END.split(page)
        for index in range(len(parts) - 4, -1, -3):
            entries, time_us, worker = parts[index : index + 3]
            for data in entries.split(b"\xfd")[:0:-1]:
                if containing in data.lower():
                    yield RawEntry(int(time_us), worker, data)
