"""Decide how long to park a group whose topic has no handler in this worker.

A worker that has the handler unparks the group at startup and on each heartbeat (see
`HeartbeatSender`). The delay can therefore grow: it only limits how often other workers retry.
"""

from __future__ import annotations

import logging
import random
import time
from dataclasses import dataclass

log = logging.getLogger("groupqueue.worker")

MIN_PARK_SECONDS = 5.0
MAX_PARK_SECONDS = 300.0
LOG_INTERVAL_SECONDS = 60.0
MAX_UNKNOWN_TOPICS = 1000
"""Bounds memory use in case topics contain ids by mistake."""
_OTHER_TOPICS = ""
"""The key of the entry that all topics beyond that limit share."""


@dataclass(slots=True)
class _UnknownTopic:
    first_seen_at: float
    next_log_at: float = 0.0
    unlogged: int = 0
    """The number of deliveries since the last log record."""


_unknown_topics: dict[str, _UnknownTopic] = {}


def record_unknown_topic(topic: str, group: str, queue: str) -> float:
    """Return the number of seconds to park a group whose topic has no handler.

    The longer the topic has been unknown, the longer the delay. An error about the missing handler
    is also logged periodically.
    """
    now = time.monotonic()
    has_room = topic in _unknown_topics or len(_unknown_topics) < MAX_UNKNOWN_TOPICS
    key = topic if has_room else _OTHER_TOPICS
    state = _unknown_topics.setdefault(key, _UnknownTopic(first_seen_at=now))
    state.unlogged += 1
    if now >= state.next_log_at:
        log.error(
            "This worker has no handler for topic %r; group %r of queue %r is waiting for a worker"
            " that has one (occurrences since this error was last logged: %d)",
            topic,
            group,
            queue,
            state.unlogged,
            extra={"action": "unknown_topic", "topic": topic, "group": group, "queue": queue},
        )
        state.next_log_at = now + LOG_INTERVAL_SECONDS
        state.unlogged = 0
    delay_seconds = min(max(now - state.first_seen_at, MIN_PARK_SECONDS), MAX_PARK_SECONDS)
    # Add jitter so that groups parked together don't all become due together.
    return delay_seconds * random.uniform(0.5, 1.0)  # noqa: S311 - jitter
