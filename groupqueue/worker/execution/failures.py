"""Decide how to settle a message whose handler has failed.

The error is blamed on the call's first unfinished message. The retry policy then says whether that
message is retried, or is *exhausted*: it halts its group or becomes a dead letter. If another
message of a batch could be the cause, the batch is *split* and runs again in smaller calls.

An *expected* error is one that `on_error` maps to "fail". Its message is *declined*: it is removed
as neither a success nor a fault.

An *outage* is a transient error, such as a lost database connection, which uses up no attempts.
A *tick* is a message that a periodic schedule has published.

A `CallResult` starts with the messages to acknowledge. Its settlement applies to the next message,
so a result without a settlement is a success. Its outcome is decided here, and only read elsewhere.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple, cast

from django.db import IntegrityError
from django.dispatch import Signal, receiver

from groupqueue import periodic, signals
from groupqueue.core import transient_errors
from groupqueue.core.delivery import Delivery
from groupqueue.core.display_names import split_label
from groupqueue.core.exception_chains import get_exc_info
from groupqueue.core.generated_groups import is_generated
from groupqueue.core.messages import Lease
from groupqueue.core.retries import UNLIMITED_ATTEMPTS, RetryPolicy
from groupqueue.core.settlements import Note, Settlement, read_note
from groupqueue.core.task_errors import OBJECT_ADDRESS, AlreadyDeclined
from groupqueue.core.text_formatting import format_error, format_stored_traceback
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
from groupqueue.worker import blame, known_tasks
from groupqueue.worker.call import (
    AttemptCount,
    AttemptOutcome,
    CallResult,
    FormattedError,
    HandlerCall,
)
from groupqueue.worker.execution.project_frames import (
    find_project_frame,
    get_file_test,
    has_project_frame,
)
from groupqueue.worker.logs import describe_event, get_log_fields

log = logging.getLogger("groupqueue.worker")

MAX_TRACEBACK_FRAMES = 20  # The innermost frames are kept, since they include the handler's.
MIGRATION_BACKOFF_CAP_SECONDS = 15.0
# Without a limit, the calls of a service that never returns could arrive faster than they end.
MAX_EXCUSED_WAIT_SECONDS = 3600.0
# The range of delays for a task that only other workers have. They are longer than the poll
# interval, so that an idle worker learns when the group is due.
NEW_TASK_SECONDS = (2.0, 4.0)

message_declined = Signal()
"""Sent in place of `message_failed` for an expected error, with its `delivery` and `error`."""
task_cancelled = Signal()
"""Like `message_declined`, for any error of a task that has been cancelled."""


class InboxIntegrityError(IntegrityError):
    """The inbox has rejected a write. Unlike the handler's own errors, this is never expected."""


class _RetryDecision(NamedTuple):
    attempt: AttemptCount
    delay_seconds: float | None = None
    """The delay before the next attempt, or None if the message is exhausted."""
    exhausted_reason: str = ""


def get_failure_result(
    call: HandlerCall, error: BaseException, finished: Sequence[Delivery]
) -> CallResult:
    """Return the result of a call that raised `error` after acknowledging `finished`."""
    failover.record_error(error)  # COMMIT and COPY bypass the execute wrapper that does this.
    seconds = time.monotonic() - call.started_at
    if call.is_abandoned:
        # The process is exiting, and may have caused the error by killing a handler's subprocess.
        return get_interrupted_result(call, (), seconds)

    if cancelled := _get_cancelled_result(call, error, seconds):
        return cancelled

    unfinished = call.get_unfinished(finished)
    if not unfinished:
        return _ignore_error(call, error, seconds)
    blamed = unfinished[0]

    if isinstance(error, UnknownTask):
        is_deleted = error._absent_path == blamed.name  # As opposed to failing on import.
        if is_deleted and known_tasks.is_obsolete_tick(blamed):
            _log_dropped_tick(blamed)
            return CallResult(call.deliveries, seconds)
        if known_tasks.is_known_elsewhere(blamed) or _awaits_reload(call, error):
            delay_seconds = random.uniform(*NEW_TASK_SECONDS)  # noqa: S311 - jitter
            release = Settlement.release(blamed.lease, delay_seconds, format_error(error))
            return CallResult(finished, seconds, AttemptOutcome.PASSED_ON, release, error)
    return _apply_retry_policy(call, error, finished, blamed, seconds)


def get_interrupted_result(
    call: HandlerCall, finished: Sequence[Delivery], seconds: float
) -> CallResult:
    """Return a result that releases the unfinished messages without counting an attempt."""
    release = Settlement.release(call.leases[0].lease)
    return CallResult(finished, seconds, AttemptOutcome.INTERRUPTED, release)


def get_timeout_result(
    call: HandlerCall, lease: Lease, error: HandlerTimeout, seconds: float, *, crashes: int
) -> CallResult:
    """Return the result for a message that timed out. `crashes` includes this timeout."""
    label = call.handler.label
    policy = call.handler.policy_after(error, call.queue.policy)
    text = format_error(error)
    if policy.max_attempts == UNLIMITED_ATTEMPTS:  # By default, a timeout counts as a crash.
        limit = policy.max_crashes
        reason = "poison"
    else:  # `on_error` sets a limit for HandlerTimeout.
        limit = policy.max_attempts
        reason = "timeout"
    if crashes >= limit:
        settlement = exhausted_settlement(
            lease, policy, reason, text, queue=call.queue.name, label=label
        )
    else:
        settlement = Settlement.crash(lease, _get_backoff_seconds(policy, crashes), text)
    traceback = format_stored_traceback(error, -MAX_TRACEBACK_FRAMES)
    settlement = settlement.with_details(label, traceback)
    attempt = AttemptCount(crashes, limit)
    return CallResult((), seconds, AttemptOutcome.TIMED_OUT, settlement, error, attempt)


def was_asked_to_stop(call: HandlerCall) -> bool:
    """Return whether a call is a task that is known to have been cancelled while it ran."""
    reporter = call.deliveries[0].reporter
    return reporter is not None and reporter.is_cancelled


def get_failure_signal(
    call: HandlerCall, result: CallResult
) -> tuple[Signal, dict[str, Any]] | None:
    """Return the signal and its arguments if a call has failed, or was declined or cancelled."""
    details: dict[str, Any] = {}
    if result.outcome is AttemptOutcome.CANCELLED:
        signal = task_cancelled
    elif result.outcome is AttemptOutcome.DECLINED:
        signal = message_declined
    elif result.is_failure:
        signal = signals.message_failed
        details = {"duration_seconds": result.seconds, "retry_seconds": result.retry_seconds}
    else:
        return None
    delivery = call.get_unfinished(result.finished)[0]
    return signal, {"delivery": delivery, "error": result.error, **details}


def exhausted_settlement(
    lease: Lease, policy: RetryPolicy, reason: str, error_text: str, *, queue: str, label: str = ""
) -> Settlement:
    """Return the settlement for a message that has exhausted its attempts."""
    if policy.on_exhausted == "dead_letter":
        return Settlement.dead(lease, reason, error_text)
    # "halt_named" only halts a group if the order of its messages can matter.
    if policy.on_exhausted == "halt_named" and _is_independent(lease, queue, label):
        return Settlement.dead(lease, reason, error_text)
    if policy.on_exhausted == "dead_letter_group":
        return Settlement.dead_group(lease, reason, error_text)
    return Settlement.halt(lease, reason, error_text)


def _awaits_reload(call: HandlerCall, error: UnknownTask) -> bool:
    """Return whether a task that couldn't be called should wait for the developer's next edit."""
    if not call.leases[0].source.reloads or _is_expected(call, error):
        return False
    return not has_project_frame(error, call.handler)  # Otherwise, the task has run.


def _get_cancelled_result(
    call: HandlerCall, error: BaseException, seconds: float
) -> CallResult | None:
    """Return the result of a cancelled task, to which no retry policy applies, or else None."""
    if call.is_committed:  # After `once` has committed, it is too late to cancel.
        return _ignore_error(call, error, seconds) if was_asked_to_stop(call) else None
    if not _is_cancelled(call, error):
        return None
    note = Note.CANCEL if isinstance(error, TaskCancelled) else Note.CANCEL_FAILED
    release = Settlement.release(call.deliveries[0].lease)._replace(note=note.value)
    return CallResult((), seconds, AttemptOutcome.CANCELLED, release, error)


def _is_cancelled(call: HandlerCall, error: BaseException) -> bool:
    if call.handler.get_result is None:  # Only tasks can be cancelled while they run.
        return False
    if isinstance(error, TaskCancelled):
        return True
    return was_asked_to_stop(call) and not _is_expected(call, error)  # That error is an answer.


def _is_expected(call: HandlerCall, error: BaseException) -> bool:
    if isinstance(error, AlreadyDeclined):
        return True
    # A call that is overdue may have failed because of its timeout. After `once` has committed, the
    # error comes from a commit hook, and the work is done.
    if call.timeout or call.is_committed or isinstance(error, InboxIntegrityError):
        return False
    return call.handler.options.is_expected(error)


def _decline(
    call: HandlerCall,
    error: BaseException,
    finished: Sequence[Delivery],
    blamed: Delivery,
    seconds: float,
) -> CallResult:
    """Return the result of a call that raised an expected error."""
    if call.is_lost:  # The handler may have given up on `lease_lost`, and Redis may not know yet.
        return get_interrupted_result(call, finished, seconds)
    settlement = Settlement.decline(blamed.lease)
    result = CallResult(finished, seconds, AttemptOutcome.DECLINED, settlement, error)
    if len(call.leases) > 1 or not _is_cause_known(call, error, finished):
        return _split(call, error, result)
    return result


@receiver(message_declined)
def _log_declined(delivery: Delivery, error: BaseException, **_: object) -> None:
    log.info(
        "%s; it raised the expected error %s",
        describe_event("declined", delivery),
        type(error).__name__,
        extra=get_log_fields("message_declined", delivery),
    )


def _apply_retry_policy(
    call: HandlerCall,
    error: BaseException,
    finished: Sequence[Delivery],
    blamed: Delivery,
    seconds: float,
) -> CallResult:
    """Return the result of a call that failed after `seconds`, at the message `blamed`."""
    if _is_expected(call, error):
        return _decline(call, error, finished, blamed, seconds)

    result = _decide(call, blamed.lease, error, seconds)._replace(finished=finished)
    is_exhausted = result.exhausted_reason is not None
    # `once` has committed, so the error came later, for example from a commit hook. A retry is
    # harmless, because the inbox skips the handler, but the message must not end up as failed.
    if call.is_committed and (is_exhausted or result.outcome is AttemptOutcome.TIMED_OUT):
        return _ignore_error(call, error, seconds)

    if result.outcome is AttemptOutcome.FAILED and not is_exhausted and not call.is_committed:
        _log_superseded_failures(call, error, seconds)
    may_exhaust_wrong_message = is_exhausted and not _is_cause_known(call, error, finished)
    may_blame_wrong_group = len(call.leases) > 1 and not _affects_all(result)
    if may_exhaust_wrong_message or may_blame_wrong_group:
        return _split(call, error, result)
    return result


def _ignore_error(call: HandlerCall, error: BaseException, seconds: float) -> CallResult:
    """Log an error, and return a result that acknowledges all messages anyway."""
    first = call.deliveries[0]
    log.error(
        "Ignoring an error raised after the message was handled",
        exc_info=get_exc_info(error),
        extra={"action": "failed_when_done", "group": first.group, "topic": first.topic},
    )
    return CallResult(call.deliveries, seconds)


def _log_superseded_failures(call: HandlerCall, error: BaseException, call_seconds: float) -> None:
    """Log an error for a group that keeps failing, but that coalescing saves from exhaustion."""
    owned = call.leases[0]
    seconds = _seconds_since(owned.superseded_failure_ms, owned.lease, call_seconds)
    if seconds <= call.queue.max_lateness:
        return
    policy = call.handler.policy_after(error, call.queue.policy)
    if policy.max_attempts == UNLIMITED_ATTEMPTS and policy.block_left_seconds(seconds) > 0:
        return  # Its `retry_for` expects this.
    now = time.monotonic()
    if now < owned.source.next_error_log_at.get(call.handler.label, now):
        return
    owned.source.next_error_log_at[call.handler.label] = now + call.queue.max_lateness
    delivery = call.deliveries[0]
    log.error(
        "Message %r in group %r and the messages that it superseded have been failing for %.0f s",
        delivery.name,
        delivery.group,
        seconds,
        exc_info=get_exc_info(error),
        extra=get_log_fields("keeps_failing", delivery),
    )


def _log_dropped_tick(tick: Delivery) -> None:
    log.warning(
        "Dropped a tick of %r, because no worker has that task any more",
        tick.name,
        extra={"action": "tick_dropped", "topic": tick.name, "queue": tick.queue},
    )


def _is_independent(lease: Lease, queue: str, label: str) -> bool:
    """Return whether no later message of the group can depend on this one."""
    is_ungrouped = lease.group == lease.id  # Such a message gets a group that is named by its id.
    _topic, name = split_label(label)
    return is_ungrouped or is_generated(lease.group) or periodic.is_tick(queue, name, lease)


def _decide(call: HandlerCall, lease: Lease, error: BaseException, seconds: float) -> CallResult:
    """Return the result of an error, assuming that the lease's message caused it."""
    if isinstance(error, Snooze):
        snooze = Settlement.snooze(lease, error.delay_seconds)
        return CallResult((), seconds, AttemptOutcome.SNOOZED, snooze, error)
    if isinstance(error, HandlerTimeout):
        return get_timeout_result(call, lease, error, seconds, crashes=lease.crashes + 1)

    policy = call.handler.policy_after(error, call.queue.policy)
    text = format_error(error)
    is_migrating = pending_migrations.may_fix(error, call.started_at)
    is_project_file = get_file_test(call.handler)
    is_transient = transient_errors.is_outage(
        error, policy.outage_errors, is_migrating=is_migrating, is_project_file=is_project_file
    )
    is_outage = is_transient and policy.outage_seconds is not None
    if is_migrating and is_outage:
        policy = _limit_backoff_for_migration(policy)

    # The time limits mustn't run out because we have postponed the attempts ourselves.
    waited_seconds = min(call.leases[0].waited_ms / 1000, MAX_EXCUSED_WAIT_SECONDS)
    excused_seconds = waited_seconds if lease.failures else 0.0  # Only the head has waited.
    decision = _decide_retry(lease, error, policy, seconds - excused_seconds, is_outage=is_outage)
    label = call.handler.label
    if decision.delay_seconds is None:
        settlement = exhausted_settlement(
            lease, policy, decision.exhausted_reason, text, queue=call.queue.name, label=label
        )
    else:
        counts_as_outage = _counts_as_outage(error, is_outage=is_outage)
        settlement = Settlement.retry(
            lease, decision.delay_seconds, text, is_outage=counts_as_outage
        )
    traceback = _format_traceback(call, error, is_transient=is_transient)
    call.formatted_error = FormattedError(id(error), traceback)
    settlement = settlement.with_details(label, traceback, find_project_frame(error, call.handler))
    return CallResult(
        (), seconds, AttemptOutcome.FAILED, settlement, error, decision.attempt, is_transient
    )


def _format_traceback(call: HandlerCall, error: BaseException, *, is_transient: bool) -> str:
    if not is_transient:
        has_record = call.handler.get_result is not None  # A task's record has room for more.
        return format_stored_traceback(error, None if has_record else -MAX_TRACEBACK_FRAMES)
    # Thousands of messages can fail this way at once, and a client's frames say nothing about its
    # service. Without addresses, the attempts have the same text, which a record stores only once.
    traceback = format_stored_traceback(error, None, get_file_test(call.handler))
    return OBJECT_ADDRESS.sub("", traceback)


def _limit_backoff_for_migration(policy: RetryPolicy) -> RetryPolicy:
    """Keep the delays short, so that the group continues soon after a long migration."""
    cap_seconds = max(policy.backoff_base_seconds, MIGRATION_BACKOFF_CAP_SECONDS)
    return replace(policy, backoff_cap_seconds=min(policy.backoff_cap_seconds, cap_seconds))


def _counts_as_outage(error: BaseException, *, is_outage: bool) -> bool:
    """Return whether a failure is counted in `Lease.outages`, apart from the handler's attempts.

    A missing task hasn't run, so it is counted there too, although it has an attempt limit.
    """
    return is_outage or isinstance(error, UnknownTask)


def _is_cause_known(call: HandlerCall, error: BaseException, finished: Sequence[Delivery]) -> bool:
    """Return whether the first unfinished message must have caused an error."""
    if isinstance(error, HandlerTimeout):  # The finished messages may have used up the time.
        return blame.caused_timeout(
            is_sole_message=len(call.deliveries) == 1,
            is_delayed=call.is_delayed,
            is_isolated=call.leases[0].source.is_isolated,
        )
    unfinished_count = len(call.deliveries) - len(finished)
    if unfinished_count == 1:
        return True
    if call.handler.once:
        # The rollback has undone the handler's acknowledgements. `finished` only has the messages
        # that the inbox skipped, so it doesn't show how far the handler got.
        return False
    # A handler that acknowledges messages as it goes has failed on the next message.
    return bool(finished)


def _affects_all(result: CallResult) -> bool:
    """Return whether a result's settlement can be applied to every group of a batch.

    Transient errors don't use up attempts, and a timeout is too slow to repeat in smaller batches.
    """
    if isinstance(result.error, Retry | Snooze | Reject | StaleLease):
        return False  # These concern a single message or lease.
    settlement = cast(Settlement, result.settlement)
    return read_note(settlement) is Note.OUTAGE or settlement.outcome == "crash"


def _split(call: HandlerCall, error: BaseException, result: CallResult) -> CallResult:
    """Replace a result with one that runs the batch again in smaller calls."""
    settlement = cast(Settlement, result.settlement)
    if result.outcome is AttemptOutcome.TIMED_OUT:
        # A crash also makes the messages run one at a time.
        crash = Settlement.crash(settlement.lease, 0, settlement.error)
        return result._replace(settlement=crash._replace(details=settlement.details), attempt=None)
    is_expected = result.outcome is AttemptOutcome.DECLINED
    is_deliberate = is_expected or isinstance(error, Retry | Snooze | Reject)
    log.log(
        logging.DEBUG if is_deliberate else logging.WARNING,
        "A batch of messages from %s failed; retrying it in smaller batches: %s",
        f"{len(call.leases)} groups" if len(call.leases) > 1 else "one group",
        format_error(error),
        extra={"action": "batch_split", "topic": call.handler.topic, "queue": call.queue.name},
    )
    split = Settlement.split(settlement.lease)
    return result._replace(outcome=AttemptOutcome.SPLIT, settlement=split, attempt=None)


def _decide_retry(
    lease: Lease, error: BaseException, policy: RetryPolicy, call_seconds: float, *, is_outage: bool
) -> _RetryDecision:
    """Apply the policy's limits on the number of attempts and on their total time."""
    attempt = AttemptCount(lease.failures + 1)
    if isinstance(error, Reject):
        return _RetryDecision(attempt, exhausted_reason=str(error.reason))

    # Count the failures of the same kind, including this failure. `lease.failures` has both kinds.
    if _counts_as_outage(error, is_outage=is_outage):
        failures = lease.outages + 1
    else:
        failures = lease.failures - lease.outages + 1
    if not is_outage and policy.max_attempts != UNLIMITED_ATTEMPTS:
        attempt = AttemptCount(failures, policy.max_attempts)
        if policy.is_exhausted(failures):
            return _RetryDecision(attempt, exhausted_reason="max_attempts")

    # The policy limits how long a failing message may block its group. Outages have another limit.
    failing_seconds = _seconds_since(lease.failing_since_ms, lease, call_seconds)
    seconds_left = policy.block_left_seconds(failing_seconds)
    if seconds_left <= 0:
        return _RetryDecision(attempt, exhausted_reason=policy.time_limit_reason)
    if is_outage:
        outage_seconds = _seconds_since(lease.outage_since_ms, lease, call_seconds)
        seconds_left = min(seconds_left, policy.outage_left_seconds(outage_seconds))
        if seconds_left <= 0:
            return _RetryDecision(attempt, exhausted_reason="outage")

    if isinstance(error, Retry) and error.delay_seconds is not None:
        delay_seconds = error.delay_seconds
    else:
        delay_seconds = _get_backoff_seconds(policy, failures)
    # The last attempt runs when the time limit is reached.
    return _RetryDecision(attempt, delay_seconds=min(delay_seconds, seconds_left))


def _get_backoff_seconds(policy: RetryPolicy, failures: int) -> float:
    return policy.backoff_seconds(failures, random.random())  # noqa: S311 - jitter


def _seconds_since(failed_ms: int, lease: Lease, call_seconds: float) -> float:
    """Return the seconds elapsed since `failed_ms` on the server's clock, or 0 if it is unset."""
    if not failed_ms:
        return 0.0
    # A token is the server time of the claim in microseconds, or slightly later.
    claimed_at = lease.token / 1_000_000
    return max(0.0, claimed_at - failed_ms / 1000) + call_seconds
