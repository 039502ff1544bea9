"""Read the last errors of messages that failed and then expired."""

from __future__ import annotations

import datetime
import re
from functools import partial
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.common import Reply
from groupqueue.core.display_names import split_label
from groupqueue.core.inspection.dead_letters import contains_text
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import decode_text
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.shard_router import Shards

MAX_AGE_MS = 3_600_000
_VALUE = re.compile(rb"(?P<ms>\d{13}) (?P<id>\w+) (?P<group>[^\xff]*)\xff(?P<error>.*)", re.DOTALL)


class ExpiredFailure(NamedTuple):
    """A message that expired after a failed attempt, so that its group continued without it."""

    topic: str
    name: str
    """A task's dotted path, otherwise the topic."""
    id: str
    group: str
    error: str
    expired_at: datetime.datetime


def read_expired_failures(
    shards: Shards, skipped: SkippedShards, *, topic: str | None = None, error: str | None = None
) -> Flow[list[ExpiredFailure]]:
    """Return the latest such message of each topic or task in the last hour, newest first."""
    read = partial(calls.inspection.expired, decode=_decode)
    replies = yield from read_shards(shards, read, skipped)
    failures = [failure for reply in replies.values() for failure in reply]
    latest: dict[str, ExpiredFailure] = {}
    for failure in sorted(failures, key=lambda failure: failure.expired_at, reverse=True):
        if topic in (None, failure.topic, failure.name) and contains_text(failure.error, error):
            latest.setdefault(failure.name, failure)
    return list(latest.values())


def _decode(reply: Reply) -> list[ExpiredFailure]:
    now_ms, fields = reply
    failures = []
    for label, value in zip(fields[::2], fields[1::2], strict=True):
        match = _VALUE.fullmatch(value)
        if match is None or now_ms - int(match["ms"]) > MAX_AGE_MS:
            continue
        topic, name = split_label(decode_text(label))
        failure = ExpiredFailure(
            topic=topic,
            name=name,
            id=decode_text(match["id"]),
            group=decode_text(match["group"]),
            error=decode_text(match["error"]),
            expired_at=from_epoch_ms(int(match["ms"])),
        )
        failures.append(failure)
    return failures
