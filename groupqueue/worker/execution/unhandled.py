"""How long does a group wait whose message has a topic that this worker has no handler for?

A worker that knows the topic lets the group go on when it starts, and with each heartbeat; see
`Heartbeats`. So the pause may grow: it only keeps the other workers from looking too often.
"""

from __future__ import annotations

import logging
import random
import time
from dataclasses import dataclass

log = logging.getLogger("groupqueue.worker")

SHORTEST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 5.0, 300.0
REMIND_SECONDS = 60.0
MOST_TOPICS = 1000


@dataclass(slots=True)
class _Topic:
    since: float
    remind_at: float = 0.0
    untold: int = 0
    """How many deliveries no line of the log has told of."""


_topics: dict[str, _Topic] = {}


def pause_seconds(topic: str, group: str, queue: str) -> float:
    """Return how long the group waits, as long again as the topic has been unknown; log it now and
    then."""
    now = time.monotonic()
    # Ids in topics, by mistake, must not fill the memory: the last place is for all further ones.
    name = topic if topic in _topics or len(_topics) < MOST_TOPICS else ""
    known = _topics.setdefault(name, _Topic(since=now))
    known.untold += 1
    pause = min(max(now - known.since, SHORTEST_PAUSE_SECONDS), LONGEST_PAUSE_SECONDS)
    if now >= known.remind_at:
        log.error(
            "this worker has no handler for topic %r; group %r of queue %r waits for a worker that"
            " has one (%d deliveries since the last such line)",
            topic,
            group,
            queue,
            known.untold,
            extra={"action": "unknown_topic", "topic": topic, "group": group, "queue": queue},
        )
        known.remind_at, known.untold = now + REMIND_SECONDS, 0
    # Groups that were parked together are not looked at together again.
    return pause * (0.5 + random.random() / 2)  # noqa: S311 - jitter
