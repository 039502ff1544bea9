"""What becomes of a message whose handler raised an error, or that cannot be handled?"""

from __future__ import annotations

import logging
import random
import time
import traceback
from dataclasses import dataclass
from typing import Any

from groupqueue.core.calls import Settlement
from groupqueue.core.delivery import Delivery
from groupqueue.core.messages import Lease
from groupqueue.core.retries import RetryPolicy
from groupqueue.core.text import format_error
from groupqueue.exceptions import Reject, Retry, Snooze
from groupqueue.handlers import Handler
from groupqueue.worker.execution import database_failover
from groupqueue.worker.in_flight import InFlight

log = logging.getLogger("groupqueue.worker")

MOST_FRAMES = 20

SHORTEST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 5.0, 300.0
REMIND_SECONDS = 60.0
MOST_TOPICS = 1000


def exhausted(
    lease: Lease, policy: RetryPolicy, reason: str, error_text: str, *, done: int = 0
) -> Settlement:
    """Return what the policy has in store for a message that is not tried again."""
    if policy.on_exhausted == "dead_letter":
        return Settlement.dead(lease, reason, error_text, done=done)
    if policy.on_exhausted == "dead_letter_group":
        return Settlement.dead_group(lease, reason, error_text, done=done)
    return Settlement.halt(lease, reason, error_text, done=done)


def _prepared(in_flight: InFlight) -> tuple[Handler[Any], Delivery]:
    if in_flight.handler is None or in_flight.delivery is None:
        raise RuntimeError("a message is handled only after prepare() said so")
    return in_flight.handler, in_flight.delivery


def note_failure(in_flight: InFlight, error: BaseException) -> dict[str, Any] | None:
    """Note what becomes of the message whose handler raised; return what to tell of it.

    None when there is nothing to tell: it is to be snoozed, or how it ended is settled.
    """
    handler, delivery = _prepared(in_flight)
    database_failover.record_error(error)  # COMMIT and COPY bypass execute wrappers.
    if in_flight.settlement is not None:
        log.error(
            "an error was raised after a message had been handled; it changes nothing",
            exc_info=error,
            extra={"action": "failed_when_done", "group": delivery.group, "topic": delivery.topic},
        )
        return None
    in_flight.error = error
    if isinstance(error, Snooze):
        in_flight.settlement = Settlement.release(
            in_flight.lease, error.delay_seconds, done=in_flight.done
        )
        return None
    now = time.monotonic()
    policy = handler.policy_after(error, in_flight.queue.policy)
    is_outage = policy.is_outage(error)
    reason, retry_seconds = _judged(in_flight, delivery.lease, error, policy, now)
    text, done = format_error(error), in_flight.done
    if retry_seconds is None:
        settlement = exhausted(in_flight.lease, policy, reason, text, done=done)
    else:
        settlement = Settlement.retry(
            in_flight.lease, retry_seconds, text, done=done, is_outage=is_outage
        )
    in_flight.settlement = settlement.with_details(delivery.topic, _traceback_of(error))
    seconds = now - (in_flight.started_at or now)
    in_flight.metrics.failed[handler.topic].append(seconds)
    return {
        "delivery": delivery,
        "error": error,
        "duration_seconds": seconds,
        "retry_seconds": retry_seconds,
    }


def _judged(
    in_flight: InFlight, lease: Lease, error: BaseException, policy: RetryPolicy, now: float
) -> tuple[str, float | None]:
    """Return the seconds until the next attempt, or None and why the message is given up."""
    if isinstance(error, Reject):
        return error.reason, None
    is_outage = policy.is_outage(error)
    # Trouble outside and all other errors are counted apart.
    failures = 1 + (lease.outages if is_outage else lease.failures - lease.outages)
    if not is_outage and policy.is_exhausted(failures):
        return "max_attempts", None
    left = policy.block_left_seconds(_seconds_since(lease.failing_since_ms, in_flight, now))
    if left <= 0:
        return "max_block", None
    if is_outage:
        lasted = _seconds_since(lease.outage_since_ms, in_flight, now)
        left = min(left, policy.outage_left_seconds(lasted))
        if left <= 0:
            return "outage", None
    if isinstance(error, Retry) and error.delay_seconds is not None:
        return "", min(error.delay_seconds, left)
    # Jitter spreads retries out; it is no secret.
    return "", min(policy.backoff_seconds(failures, random.random()), left)  # noqa: S311


def _seconds_since(failed_ms: int, in_flight: InFlight, now: float) -> float:
    """Return how long ago a failure was, by the server's clock; 0 for none."""
    if not failed_ms:
        return 0.0
    # A token is the server's clock in µs when the lease was given, or a little later.
    until_claimed = in_flight.lease.token / 1_000_000 - failed_ms / 1000
    return max(0.0, until_claimed) + now - (in_flight.started_at or now)


def _traceback_of(error: BaseException) -> str:
    """Return where an error was raised: the handler's own frames are the last ones."""
    try:
        return "".join(traceback.format_exception(error, limit=-MOST_FRAMES))
    except Exception:  # as in `format_error`
        return "".join(traceback.format_tb(error.__traceback__, limit=-MOST_FRAMES))


# Topics without a handler -----------------------------------------------------------------
#
# A worker that knows the topic lets the group go on when it starts, and with each heartbeat; see
# `Heartbeats`. So the pause may grow: it only keeps the other workers from looking too often.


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
