"""Decide how to settle a message that failed or has no handler."""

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
from groupqueue.core.retries import UNLIMITED_ATTEMPTS, RetryPolicy
from groupqueue.core.text_formatting import format_error
from groupqueue.exceptions import Reject, Retry, Snooze, StaleLease
from groupqueue.handlers import Handler
from groupqueue.worker.cross_group_batch import CrossGroupBatch
from groupqueue.worker.execution import database_failover
from groupqueue.worker.in_flight import InFlight

log = logging.getLogger("groupqueue.worker")

MAX_TRACEBACK_FRAMES = 20

MIN_PARK_SECONDS, MAX_PARK_SECONDS = 5.0, 300.0
LOG_INTERVAL_SECONDS = 60.0
MAX_UNKNOWN_TOPICS = 1000


def exhausted_settlement(
    lease: Lease, policy: RetryPolicy, reason: str, error_text: str, *, done: int = 0
) -> Settlement:
    """Return the settlement for a message that has exhausted its attempts."""
    if policy.on_exhausted == "dead_letter":
        return Settlement.dead(lease, reason, error_text, done=done)
    if policy.on_exhausted == "dead_letter_group":
        return Settlement.dead_group(lease, reason, error_text, done=done)
    return Settlement.halt(lease, reason, error_text, done=done)


def _get_handler_and_delivery(in_flight: InFlight) -> tuple[Handler[Any], Delivery]:
    if in_flight.handler is None or in_flight.delivery is None:
        raise RuntimeError("prepare() must succeed before a message is handled")
    return in_flight.handler, in_flight.delivery


def record_failure(in_flight: InFlight, error: BaseException) -> dict[str, Any] | None:
    """Set the settlement for a failed message and return the arguments for `message_failed`.

    Return None if the message was snoozed, if it already has a settlement, or if it is in a
    cross-group batch that will be split.
    """
    handler, delivery = _get_handler_and_delivery(in_flight)
    database_failover.record_error(error)  # COMMIT and COPY bypass execute wrappers.
    if in_flight.settlement is not None:
        log.error(
            "Ignoring an error raised after the message was handled",
            exc_info=error,
            extra={"action": "failed_when_done", "group": delivery.group, "topic": delivery.topic},
        )
        return None
    in_flight.error = error
    if isinstance(in_flight, CrossGroupBatch) and not _is_shared_outage(in_flight, handler, error):
        _record_split(in_flight, handler, error)
        return None
    if isinstance(error, Snooze):
        in_flight.settlement = Settlement.snooze(
            in_flight.lease, error.delay_seconds, done=in_flight.done
        )
        return None
    now = time.monotonic()
    policy = handler.policy_after(error, in_flight.queue.policy)
    is_outage = policy.is_outage(error)
    reason, retry_seconds = _decide_retry(in_flight, delivery.lease, error, policy, now)
    text, done = format_error(error), in_flight.done
    if retry_seconds is None:
        settlement = exhausted_settlement(in_flight.lease, policy, reason, text, done=done)
    else:
        settlement = Settlement.retry(
            in_flight.lease, retry_seconds, text, done=done, is_outage=is_outage
        )
    in_flight.settlement = settlement.with_details(handler.label, _format_traceback(error))
    seconds = now - (in_flight.started_at or now)
    in_flight.metrics.failed[handler.label].append(seconds)
    if in_flight.queue.history:
        in_flight.add_timing(handler.label, seconds)
    return {
        "delivery": delivery,
        "error": error,
        "duration_seconds": seconds,
        "retry_seconds": retry_seconds,
    }


def _is_shared_outage(batch: CrossGroupBatch, handler: Handler[Any], error: BaseException) -> bool:
    """Return whether a batch's error is transient and all of its groups can be retried.

    Such a retry doesn't use up the groups' attempts.
    """
    policy = handler.policy_after(error, batch.queue.policy)
    if isinstance(error, Retry | Snooze | Reject | StaleLease) or not policy.is_outage(error):
        return False
    _, retry_seconds = _decide_retry(batch, batch.lease, error, policy, time.monotonic())
    return retry_seconds is not None


def _record_split(batch: CrossGroupBatch, handler: Handler[Any], error: BaseException) -> None:
    batch.should_split = True
    batch.settlement = Settlement.retry(batch.lease, 0)  # Only shown to middleware.
    log.log(
        logging.DEBUG if isinstance(error, Retry | Snooze | Reject) else logging.WARNING,
        "A batch of messages from %d groups failed; retrying it in smaller batches: %s",
        len(batch.members),
        format_error(error),
        extra={"action": "batch_split", "topic": handler.topic, "queue": batch.queue.name},
    )


def _decide_retry(
    in_flight: InFlight, lease: Lease, error: BaseException, policy: RetryPolicy, now: float
) -> tuple[str, float | None]:
    """Return `("", delay_seconds)` to retry the message, or `(reason, None)` to stop retrying."""
    if isinstance(error, Reject):
        return error.reason, None
    is_outage = policy.is_outage(error)
    # Transient errors are counted separately from other failures.
    failures = 1 + (lease.outages if is_outage else lease.failures - lease.outages)
    if not is_outage and policy.is_exhausted(failures):
        return "max_attempts", None
    remaining = policy.block_left_seconds(_seconds_since(lease.failing_since_ms, in_flight, now))
    if remaining <= 0:
        return "retry_for" if policy.max_attempts == UNLIMITED_ATTEMPTS else "max_block", None
    if is_outage:
        elapsed = _seconds_since(lease.outage_since_ms, in_flight, now)
        remaining = min(remaining, policy.outage_left_seconds(elapsed))
        if remaining <= 0:
            return "outage", None
    if isinstance(error, Retry) and error.delay_seconds is not None:
        return "", min(error.delay_seconds, remaining)
    # Jitter doesn't need cryptographic randomness.
    return "", min(policy.backoff_seconds(failures, random.random()), remaining)  # noqa: S311


def _seconds_since(failed_ms: int, in_flight: InFlight, now: float) -> float:
    """Return the seconds elapsed since `failed_ms` on the server's clock, or 0 if it is unset."""
    if not failed_ms:
        return 0.0
    # A token is the server time of the claim in microseconds, or slightly later.
    until_claimed = in_flight.lease.token / 1_000_000 - failed_ms / 1000
    return max(0.0, until_claimed) + now - (in_flight.started_at or now)


def _format_traceback(error: BaseException) -> str:
    """Format only the innermost frames of a traceback. These include the handler's frames."""
    try:
        return "".join(traceback.format_exception(error, limit=-MAX_TRACEBACK_FRAMES))
    except Exception:  # Formatting a custom exception can itself fail.
        return "".join(traceback.format_tb(error.__traceback__, limit=-MAX_TRACEBACK_FRAMES))


# Topics without a handler -----------------------------------------------------------------
#
# A worker that has the handler unparks the group at startup and on each heartbeat (see
# `HeartbeatSender`). The delay can therefore grow: it only limits how often other workers retry.


@dataclass(slots=True)
class _UnknownTopic:
    since: float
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
    # Bound memory use in case topics contain ids by mistake. Extra topics share one entry.
    name = topic if topic in _unknown_topics or len(_unknown_topics) < MAX_UNKNOWN_TOPICS else ""
    state = _unknown_topics.setdefault(name, _UnknownTopic(since=now))
    state.unlogged += 1
    delay = min(max(now - state.since, MIN_PARK_SECONDS), MAX_PARK_SECONDS)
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
        state.next_log_at, state.unlogged = now + LOG_INTERVAL_SECONDS, 0
    # Add jitter so that groups parked together don't all become due together.
    return delay * (0.5 + random.random() / 2)  # noqa: S311 - jitter
