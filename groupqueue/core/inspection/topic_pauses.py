"""Decode the topics that operators have paused."""

from __future__ import annotations

import datetime
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from groupqueue.core.messages import from_epoch_ms

WORKER_FIELD = "topic_pauses"
"""A heartbeat field that is missing for workers that are too old to honour a topic's pause."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PausedTopic:
    """A topic that an operator has paused.

    Attributes:
        topic: The topic, or a task's dotted path.
        since: When it was paused.
        user: Who paused it, if known.
        reason: The reason that they gave, if any.
        groups: Number of groups that are waiting for it, counting up to 10,000 in each shard.
    """

    topic: str
    since: datetime.datetime
    user: str
    reason: str
    groups: int = 0


def decode_pauses(text: bytes, groups: Mapping[str, int]) -> tuple[PausedTopic, ...]:
    """Decode the lines of `read_topic_pauses`, given the number of waiting groups by topic."""
    rows = (line.split("\t") for line in text.decode(errors="replace").split("\n"))
    return tuple(
        PausedTopic(
            topic=row[0],
            since=from_epoch_ms(int(row[1])),
            user=row[2],
            reason=row[3],
            groups=groups.get(row[0], 0),
        )
        for row in rows
        if len(row) == 4 and row[1].isdecimal() and len(row[1]) <= 13
    )


def merge_pauses(pauses: Iterable[PausedTopic]) -> tuple[PausedTopic, ...]:
    """Combine the pauses of several shards."""
    first, groups = dict[str, PausedTopic](), Counter[str]()
    for pause in pauses:
        first.setdefault(pause.topic, pause)
        groups[pause.topic] += pause.groups
    return tuple(replace(pause, groups=groups[topic]) for topic, pause in first.items())
