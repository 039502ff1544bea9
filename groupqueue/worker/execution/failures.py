"""Decide how to settle a message that failed or has no handler."""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from groupqueue import periodic
from groupqueue.conf import QueueConfig
from groupqueue.core.delivery import Delivery
from groupqueue.core.display_names import split_label
from groupqueue.core.exception_chains import get_exc_info
from groupqueue.core.generated_groups import is_generated
from groupqueue.core.messages import Lease
from groupqueue.core.retries import UNLIMITED_ATTEMPTS, RetryPolicy
from groupqueue.core.settlements import Settlement
from groupqueue.core.text_formatting import format_error, format_traceback
from groupqueue.database import failover, pending_migrations
from groupqueue.exceptions import (
    HandlerTimeout,
    Reject,
    Retry,
    Snooze,
    StaleLease,
    TaskCancelled,
    UnknownTask,
)
from groupqueue.handlers import Handler
from groupqueue.worker import blame, known_tasks
from groupqueue.worker.call import CallResult, HandlerCall

log = logging.getLogger("groupqueue.worker")

MAX_TRACEBACK_FRAMES = 20  # The innermost frames are kept, since they include the handler's.
MIGRATION_BACKOFF_CAP_SECONDS = 15.0
# Longer than the poll interval, so that an idle worker learns when the group is due.
NEW_TASK_SECONDS = 2.0, 4.0
_EXHAUSTED = ("halt", "dead", "dead_group")

MIN_PARK_SECONDS, MAX_PARK_SECONDS = 5.0, 300.0
LOG_INTERVAL_SECONDS = 60.0
MAX_UNKNOWN_TOPICS = 1000


def get_failure_result(
    call: HandlerCall, error: BaseException, finished: Sequence[Delivery]
) -> CallResult:
    """Return the result of a call that raised `error` after acknowledging `finished`."""
    failover.record_error(error)  # COMMIT and COPY bypass execute wrappers.
    seconds, unfinished = time.monotonic() - call.started_at, call.get_unfinished(finished)
    if call.is_abandoned:  # The error may be due to the worker killing the handler's subprocesses.
        return CallResult((), seconds, Settlement.release(call.leases[0].lease))
    if isinstance(error, TaskCancelled) and call.handler.get_result and not call.is_committed:
        cancel = Settlement.release(call.deliveries[0].lease)._replace(note="cancel")
        return CallResult((), seconds, cancel, error)
    if unfinished and isinstance(error, UnknownTask):
        first = unfinished[0]
        if known_tasks.is_known_elsewhere(first):
            delay_seconds = random.uniform(*NEW_TASK_SECONDS)  # noqa: S311 - jitter
            release = Settlement.release(first.lease, delay_seconds, format_error(error))
            return CallResult(finished, seconds, release, error)
        if error._absent_path == first.name and known_tasks.is_obsolete_tick(first):
            log.warning(
                "Dropped a tick of %r, because no worker has that task any more",
                first.name,
                extra={"action": "tick_dropped", "topic": first.name, "queue": first.queue},
            )
            return CallResult(call.deliveries, seconds)
    if unfinished:
        settlement = _decide(call, unfinished[0].lease, error, seconds)
        is_cause = _is_cause_known(call, error, finished)
        is_exhausted = settlement.outcome in _EXHAUSTED
        if not (call.is_committed and (is_exhausted or settlement.outcome == "crash")):
            if (is_exhausted and not is_cause) or (
                len(call.leases) > 1 and not _affects_all(error, settlement)
            ):
                settlement = _split(call, error, settlement)
            return CallResult(finished, seconds, settlement, error)
    first = call.deliveries[0]
    log.error(
        "Ignoring an error raised after the message was handled",
        exc_info=get_exc_info(error),
        extra={"action": "failed_when_done", "group": first.group, "topic": first.topic},
    )
    return CallResult(call.deliveries, seconds)


def get_failure_signal(call: HandlerCall, result: CallResult) -> dict[str, Any]:
    """Return the arguments of `message_failed` for a failed call."""
    return {
        "delivery": call.get_unfinished(result.finished)[0],
        "error": result.error,
        "duration_seconds": result.seconds,
        "retry_seconds": result.settlement and get_retry_seconds(result.settlement),
    }


def get_retry_seconds(settlement: Settlement) -> float | None:
    """Return the delay before the next delivery, or None if the message is exhausted."""
    return None if settlement.outcome in _EXHAUSTED else int(settlement.value) / 1000


def exhausted_settlement(
    lease: Lease, policy: RetryPolicy, reason: str, error_text: str, *, queue: str, label: str = ""
) -> Settlement:
    """Return the settlement for a message that has exhausted its attempts."""
    if policy.on_exhausted == "dead_letter":
        return Settlement.dead(lease, reason, error_text)
    if policy.on_exhausted == "halt_named" and _is_independent(lease, queue, label):
        return Settlement.dead(lease, reason, error_text)
    if policy.on_exhausted == "dead_letter_group":
        return Settlement.dead_group(lease, reason, error_text)
    return Settlement.halt(lease, reason, error_text)


def timeout_settlement(
    lease: Lease, handler: Handler[Any], queue: QueueConfig, crashes: int, error: HandlerTimeout
) -> Settlement:
    """Return the settlement for a message that timed out. `crashes` includes this timeout."""
    policy, text = handler.policy_after(error, queue.policy), format_error(error)
    has_own_limit = policy.max_attempts != UNLIMITED_ATTEMPTS
    if crashes >= (policy.max_attempts if has_own_limit else policy.max_crashes):
        reason = "timeout" if has_own_limit else "poison"
        settlement = exhausted_settlement(
            lease, policy, reason, text, queue=queue.name, label=handler.label
        )
    else:
        settlement = Settlement.crash(lease, _get_backoff_seconds(policy, crashes), text)
    return settlement.with_details(handler.label, format_traceback(error, -MAX_TRACEBACK_FRAMES))


def _is_independent(lease: Lease, queue: str, label: str) -> bool:
    """Return whether no later message of the group can depend on this one."""
    is_ungrouped = lease.group == lease.id
    _topic, name = split_label(label)
    return is_ungrouped or is_generated(lease.group) or periodic.is_tick(queue, name, lease)


def _decide(call: HandlerCall, lease: Lease, error: BaseException, seconds: float) -> Settlement:
    """Return the settlement for an error, assuming that the lease's message caused it."""
    if isinstance(error, Snooze):
        return Settlement.snooze(lease, error.delay_seconds)
    if isinstance(error, HandlerTimeout):
        return timeout_settlement(lease, call.handler, call.queue, lease.crashes + 1, error)
    policy, text = call.handler.policy_after(error, call.queue.policy), format_error(error)
    is_migrating = pending_migrations.may_fix(error, call.started_at)
    is_outage = policy.is_outage(error, is_migrating=is_migrating)
    if is_migrating and is_outage:  # Continue soon after a long migration.
        cap_seconds = max(policy.backoff_base_seconds, MIGRATION_BACKOFF_CAP_SECONDS)
        policy = replace(policy, backoff_cap_seconds=min(policy.backoff_cap_seconds, cap_seconds))
    reason, retry_seconds = _decide_retry(lease, error, policy, seconds, is_outage=is_outage)
    if retry_seconds is None:
        settlement = exhausted_settlement(
            lease, policy, reason, text, queue=call.queue.name, label=call.handler.label
        )
    else:
        settlement = Settlement.retry(
            lease, retry_seconds, text, is_outage=is_outage or isinstance(error, UnknownTask)
        )
    return settlement.with_details(
        call.handler.label, format_traceback(error, -MAX_TRACEBACK_FRAMES)
    )


def _is_cause_known(call: HandlerCall, error: BaseException, finished: Sequence[Delivery]) -> bool:
    """Return whether the first unfinished message must have caused an error."""
    if isinstance(error, HandlerTimeout):  # The finished messages may have used up the time.
        return blame.caused_timeout(
            is_sole_message=len(call.deliveries) == 1,
            is_delayed=call.is_delayed,
            is_isolated=call.leases[0].source.is_isolated,
        )
    # A handler that acknowledges messages as it goes has failed on the next one. With `once`, only
    # the inbox's acknowledgements survive the rollback, and they say nothing about that.
    return len(call.deliveries) - len(finished) == 1 or bool(finished and not call.handler.once)


def _affects_all(error: BaseException, settlement: Settlement) -> bool:
    """Return whether a settlement can be applied to every group of a batch.

    Transient errors don't use up attempts, and a timeout is too slow to repeat in smaller batches.
    """
    if isinstance(error, Retry | Snooze | Reject | StaleLease):
        return False
    return settlement.note == "outage" or settlement.outcome == "crash"


def _split(call: HandlerCall, error: BaseException, settlement: Settlement) -> Settlement:
    if isinstance(error, HandlerTimeout):  # A crash also makes the messages run one at a time.
        crash = Settlement.crash(settlement.lease, 0, settlement.error)
        return crash._replace(details=settlement.details)
    log.log(
        logging.DEBUG if isinstance(error, Retry | Snooze | Reject) else logging.WARNING,
        "A batch of messages from %s failed; retrying it in smaller batches: %s",
        f"{len(call.leases)} groups" if len(call.leases) > 1 else "one group",
        format_error(error),
        extra={"action": "batch_split", "topic": call.handler.topic, "queue": call.queue.name},
    )
    return Settlement.split(settlement.lease)


def _decide_retry(
    lease: Lease, error: BaseException, policy: RetryPolicy, seconds: float, *, is_outage: bool
) -> tuple[str, float | None]:
    """Return `("", delay_seconds)` to retry the message, or `(reason, None)` to stop retrying."""
    if isinstance(error, Reject):
        return str(error.reason), None
    # Transient errors are counted separately from other failures. So is a missing task, although
    # it has an attempt limit of its own.
    is_separate = is_outage or isinstance(error, UnknownTask)
    failures = 1 + (lease.outages if is_separate else lease.failures - lease.outages)
    if not is_outage and policy.is_exhausted(failures):
        return "max_attempts", None
    remaining = policy.block_left_seconds(_seconds_since(lease.failing_since_ms, lease, seconds))
    if remaining <= 0:
        return policy.time_limit_reason, None
    if is_outage:
        elapsed = _seconds_since(lease.outage_since_ms, lease, seconds)
        remaining = min(remaining, policy.outage_left_seconds(elapsed))
        if remaining <= 0:
            return "outage", None
    if isinstance(error, Retry) and error.delay_seconds is not None:
        return "", min(error.delay_seconds, remaining)
    return "", min(_get_backoff_seconds(policy, failures), remaining)


def _get_backoff_seconds(policy: RetryPolicy, failures: int) -> float:
    return policy.backoff_seconds(failures, random.random())  # noqa: S311 - jitter


def _seconds_since(failed_ms: int, lease: Lease, call_seconds: float) -> float:
    """Return the seconds elapsed since `failed_ms` on the server's clock, or 0 if it is unset."""
    if not failed_ms:
        return 0.0
    # A token is the server time of the claim in microseconds, or slightly later.
    return max(0.0, lease.token / 1_000_000 - failed_ms / 1000) + call_seconds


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
