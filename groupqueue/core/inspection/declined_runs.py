"""Read why tasks were declined, from their stored results."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.message_history import HistoryEntry
from groupqueue.core.shard_router import Shards
from groupqueue.core.task_errors import read_errors
from groupqueue.core.task_results import decode_event
from groupqueue.exceptions import ServerUnavailable


class Decline(NamedTuple):
    """Why a task was declined. The admin only redacts text that is in a record's field."""

    error: str
    """The exception's class and message, such as "SoldOut: no seats are left"."""


def read_declined(
    shards: Shards, codec: Codec, runs: Sequence[HistoryEntry]
) -> Flow[list[Decline | None]]:
    """Return the reason for each declined run, or None if the run has no stored result."""

    def read(prefix: str, indexes: list[int]) -> Flow[Sequence[Decline | None]]:
        ids = [runs[index].id for index in indexes]
        entries: list[bytes] = []
        while unread := ids[len(entries) :]:
            entries += yield calls.history.read_bodies(prefix, unread, "entry")
        return [_decode(entry, codec) for entry in entries]

    try:
        return (yield from shards.run_for_groups([run.group for run in runs], read))
    except ServerUnavailable:  # The caller can still list the runs.
        return [None] * len(runs)


def _decode(entry: bytes, codec: Codec) -> Decline | None:
    try:
        event = decode_event(entry)
    except ValueError:  # The result is gone, or has no entries.
        return None
    for _event, error in read_errors([event], codec):
        if error.is_expected:
            class_name = error.exception_class_path.rpartition(".")[2]
            return Decline(f"{class_name}: {error.message}")
    return None
