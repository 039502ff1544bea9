"""Log worker events, outages and interrupted messages."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from contextvars import Context, copy_context
from typing import Any, NamedTuple

from django.dispatch import Signal

from groupqueue import conf, signals
from groupqueue.common.command_lines import format_command_line
from groupqueue.core.delivery import Delivery
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.exception_chains import get_exc_info
from groupqueue.exceptions import HandlerTimeout, ServerUnavailable
from groupqueue.periodic import get_schedules, log_halted
from groupqueue.worker import console, log_escaping
from groupqueue.worker.exit_codes import DISPATCHER_FAILED
from groupqueue.worker.options import WorkerOptions

log = logging.getLogger("groupqueue.worker")

_LEVELS = {0: logging.WARNING, 1: logging.INFO, 2: logging.DEBUG, 3: logging.DEBUG}

LOG_INTERVAL_SECONDS = 30.0
# How long a failed request makes a shard count as unreachable. This must expire, because a shard
# without leases may not get another heartbeat for minutes.
UNREACHABLE_SECONDS = 20.0

MAX_LOGGED_INTERRUPTIONS = 20

# The keys are stored in heartbeats and passed to signal receivers, so they must not change.
_STOP_REASONS = {
    "asked to": "a shutdown was requested",
    "SIGTERM": "it received SIGTERM",
    "SIGHUP": "it received SIGHUP",
    "SIGBREAK": "it received Ctrl-Break",
    "supervisor gone": "the supervisor has exited",
    DISPATCHER_FAILED: "the dispatcher raised an unexpected exception",
    "handler overdue": "a handler timed out",
    "max_seconds": "it reached the --max-seconds limit",
    "max_messages": "it reached the --max-messages limit",
    "recycling": "it is being replaced",
    "burst": "no more groups are ready (--burst)",
    "quarantine empty": "no more messages are quarantined",
}


def configure_logging(options: WorkerOptions) -> None:
    """Connect the logging receivers, and add a log handler if the project has none."""
    log_escaping.install()
    console.install(options)
    root = logging.getLogger("groupqueue")
    if root.level == logging.NOTSET:
        root.setLevel(_LEVELS.get(options.verbosity, logging.INFO))
    _connect(signals.message_failed, _log_failed, logging.WARNING)
    _connect(signals.message_dead, _log_dead, logging.ERROR)
    _connect(signals.message_expired, _log_expired, logging.INFO)
    _connect(signals.group_halted, _log_group_halted, logging.ERROR)
    _connect(signals.lease_lost, _log_lease_lost, logging.WARNING)
    _connect(signals.worker_started, _log_worker_started, logging.INFO)
    _connect(signals.worker_stopping, _log_worker_stopping, logging.INFO)
    # These two fire for every message, so they are only connected at DEBUG level.
    _connect(signals.message_started, _log_started, logging.DEBUG)
    _connect(signals.message_succeeded, _log_succeeded, logging.DEBUG)


def omit_stop_record() -> None:
    """Don't log that this process is stopping, because the supervisor has said why."""
    signals.worker_stopping.disconnect(dispatch_uid=_get_uid(_log_worker_stopping))


def is_routed_by_project() -> bool:
    """Return whether the project's own log handlers receive the worker's INFO records."""
    names = [handler.name for handler in logging.getLogger("groupqueue").handlers]
    return log.isEnabledFor(logging.INFO) and console.HANDLER_NAME not in names


def _connect(signal: Signal, receiver: Any, level: int) -> None:
    if log.isEnabledFor(level):
        signal.connect(receiver, dispatch_uid=_get_uid(receiver))


def _get_uid(receiver: Any) -> str:
    return f"groupqueue.logs.{receiver.__name__}"


def get_log_fields(action: str, delivery: Delivery | None, **extra: object) -> dict[str, object]:
    """Return the `extra` fields for a log record."""
    fields: dict[str, object] = {"action": action, **extra}
    if delivery is not None:
        fields |= {
            "message_id": delivery.id,
            "group": delivery.group,
            "topic": delivery.topic,
            "message_name": delivery.name,
            "queue": delivery.queue,
            "attempt": delivery.attempt,
        }
    return fields


def get_log_context(delivery: Delivery | None) -> Context:
    """Return the context in which to log a record about a delivery, from any thread.

    If its call has run in this process, log filters then see the call's context variables.
    """
    context = None if delivery is None else delivery._log_context
    return copy_context() if context is None else context.copy()


def describe_lookup(queue: str, message_id: str) -> str:
    """Say how to find a call, in a record that lacks the call's context variables."""
    command = format_command_line(queue, "message --payloads", message_id)
    return f"to see the call and its headers, run `{command}`"


def describe_stop_reason(reason: str) -> str:
    """Return a readable explanation of why a worker process is stopping."""
    return _STOP_REASONS.get(reason, reason)


def describe_event(event: str, delivery: Delivery) -> str:
    """Describe what has happened to an attempt, such as "Task failed: shop.tasks.charge …"."""
    group = "" if delivery.group == delivery.id else f" in group {delivery.group!r}"
    return (
        f"{_get_noun(delivery).capitalize()} {event}: {delivery.name} {delivery.id}{group},"
        f" attempt {delivery.attempt}, queue {delivery.queue!r}"
    )


def describe_halt(delivery: Delivery | None) -> str:
    """Say what a halt means. The command that continues the group comes next."""
    advice = "Fix the cause, then retry it:"
    if delivery is not None:
        is_concurrent = bool(delivery.lease.lane)
        if is_concurrent or delivery.group == delivery.id:
            return advice
    return f"Later {_get_noun(delivery)}s in this group wait. {advice}"


def _get_noun(delivery: Delivery | None) -> str:
    return "task" if delivery is not None and delivery.topic in TASK_TOPICS else "message"


def _log_started(delivery: Delivery, **_: Any) -> None:
    log.debug(
        "%s", describe_event("started", delivery), extra=get_log_fields("message_started", delivery)
    )


def _log_succeeded(delivery: Delivery, duration_seconds: float, **_: Any) -> None:
    log.debug(
        "%s",
        describe_event("succeeded", delivery),
        extra=get_log_fields("message_succeeded", delivery, duration_seconds=duration_seconds),
    )


def _log_failed(
    delivery: Delivery, error: BaseException, retry_seconds: float | None, **_: Any
) -> None:
    next_step = (
        "not retrying" if retry_seconds is None else f"next attempt in {retry_seconds:.1f} s"
    )
    if delivery.get_call is None:  # The call ran in a process that has exited.
        next_step += f"; {describe_lookup(delivery.queue, delivery.id)}"
    get_log_context(delivery).run(
        log.warning,
        "%s; %s",
        describe_event("timed out" if isinstance(error, HandlerTimeout) else "failed", delivery),
        next_step,
        # For an exhausted message, the dead-letter or halt record has the traceback.
        exc_info=None if retry_seconds is None else get_exc_info(error),
        extra=get_log_fields("message_failed", delivery, retry_seconds=retry_seconds),
    )


def _log_expired(message_id: str, group: str, queue: str, **_: Any) -> None:
    log.info(
        "Message %s of group %r in queue %r expired and was dropped",
        message_id,
        group,
        queue,
        extra=get_log_fields(
            "message_expired", None, message_id=message_id, group=group, queue=queue
        ),
    )


def _log_dead(**fields: Any) -> None:
    text = "%s %r in group %r was dead-lettered (reason: %s)%s. Error: %s"
    _log_exhausted("message_dead", text, **fields)


def _log_group_halted(**fields: Any) -> None:
    text = "%s %r halted group %r (reason: %s)%s. Error: %s. %s %s"
    command = format_command_line(fields["queue"], "retry", fields["group"])
    _log_exhausted("group_halted", text, describe_halt(fields["delivery"]), command, **fields)
    for schedule in get_schedules(fields["queue"]).values():
        if schedule.group == fields["group"]:
            log_halted(schedule)


def _log_exhausted(
    action: str,
    text: str,
    *advice: str,
    delivery: Delivery | None,
    message_id: str,
    group: str,
    queue: str,
    reason: str,
    error: str,
    exception: BaseException | None,
    **_: Any,
) -> None:
    fields = {"message_id": message_id, "group": group, "queue": queue, "reason": reason}
    has_run_here = delivery is not None and delivery.get_call is not None
    get_log_context(delivery).run(
        log.error,
        text,
        _get_noun(delivery).capitalize(),
        delivery.name if delivery else message_id,
        group,
        reason,
        "" if has_run_here else f"; {describe_lookup(queue, message_id)}",
        error,
        *advice,
        exc_info=get_exc_info(exception),
        extra=get_log_fields(action, delivery, **fields),
    )


def _log_lease_lost(delivery: Delivery, **_: Any) -> None:
    get_log_context(delivery).run(
        log.warning,
        "Lease lost. %s. If code that holds the GIL or a Redis outage delayed the lease's renewal,"
        " increase the queue's VISIBILITY_TIMEOUT",
        describe_event("may run again", delivery),
        extra=get_log_fields("lease_lost", delivery),
    )


def _log_worker_started(worker_id: str, queues: tuple[str, ...], **_: Any) -> None:
    log.info(
        "Worker %s started", worker_id, extra=get_log_fields("worker_started", None, queues=queues)
    )


def _log_worker_stopping(worker_id: str, reason: str, **_: Any) -> None:
    log.info(
        "Worker %s is stopping: %s",
        worker_id,
        describe_stop_reason(reason),
        extra=get_log_fields("worker_stopping", None, reason=reason),
    )


# Outages ----------------------------------------------------------------------------------


def describe_shard(queue: str, shard: int | None) -> str:
    """Describe a queue for a log message, including the shard if there are several."""
    is_only_shard = shard == 0 and conf.get_config(queue).shards.layout.in_use == 1
    if shard is None or is_only_shard:
        return f"queue {queue!r}"
    return f"shard {shard} of queue {queue!r}"


class OutageLogger:
    """Logs the start and end of a shard's outages, with periodic reminders in between.

    Callers record the result of every request. Thread-safe.
    """

    def __init__(self, queue: str, shard: int | None = None, *, component: str = "") -> None:
        self._queue = queue
        self._shard = shard
        self._component = f" from {component}" if component else ""
        self._started_at: float | None = None
        """The monotonic time at which the current outage began, or None if there is none."""
        self._next_log_at = 0.0
        self._lock = threading.Lock()
        self._unreachable_until = 0.0

    @property
    def is_unreachable(self) -> bool:
        """Whether the last request got no response, and was made recently."""
        return time.monotonic() < self._unreachable_until

    def record_failure(self, error: Exception) -> None:
        """Record a failed request."""
        now = time.monotonic()
        with self._lock:
            is_unreachable = isinstance(error, ServerUnavailable)
            self._unreachable_until = now + UNREACHABLE_SECONDS if is_unreachable else 0.0
            if self._started_at is None:
                self._started_at = now
            elif now < self._next_log_at:
                return
            self._next_log_at = now + LOG_INTERVAL_SECONDS
            duration_seconds = now - self._started_at
        duration = f" for {duration_seconds:.0f} s" if duration_seconds else ""
        log.warning(
            "Cannot reach %s%s%s; trying again: %s",
            describe_shard(self._queue, self._shard),
            self._component,
            duration,
            error,
            extra=self._fields("queue_unreachable", duration_seconds),
        )

    def record_success(self) -> None:
        """Record a successful request."""
        if self._started_at is None:  # The common case doesn't need the lock.
            return
        with self._lock:
            if self._started_at is None:
                return
            duration_seconds = time.monotonic() - self._started_at
            self._started_at = None
            self._unreachable_until = 0.0
        log.info(
            "Reconnected to %s%s after %.1f s",
            describe_shard(self._queue, self._shard),
            self._component,
            duration_seconds,
            extra=self._fields("queue_reached_again", duration_seconds),
        )

    def _fields(self, action: str, duration_seconds: float) -> dict[str, object]:
        return {
            "action": action,
            "queue": self._queue,
            "shard": self._shard or 0,
            "outage_seconds": round(duration_seconds, 1),
        }


class OutageLoggers(dict[tuple[str, int], OutageLogger]):
    """The outage loggers for renewals and heartbeats, keyed by queue and shard."""

    def __missing__(self, key: tuple[str, int]) -> OutageLogger:
        queue, shard = key
        # setdefault() gives two threads that arrive here together the same logger.
        return self.setdefault(key, OutageLogger(queue, shard, component="the lease renewer"))


# Interrupted messages ---------------------------------------------------------------------


class InterruptedMessage(NamedTuple):
    """A message whose handler was still running at a forced exit."""

    delivery: Delivery
    seconds: float
    is_lost: bool
    """Whether its lease had been lost before the exit."""


def log_forced_exit(subject: str, signal_name: str) -> None:
    """Log that a second signal has ended the graceful shutdown of a worker or of one process."""
    log.warning(
        "%s received a second stop signal (%s); exiting without waiting for running handlers",
        subject,
        signal_name,
        extra=get_log_fields("worker_stopping", None, reason=signal_name),
    )


def log_interrupted(running: Sequence[InterruptedMessage]) -> None:
    """Log the first few interrupted messages, and the number of the others."""
    for delivery, seconds, is_lost in running[:MAX_LOGGED_INTERRUPTIONS]:
        if is_lost:
            outcome = "its lease was already lost"
        else:
            outcome = "releasing it without counting the delivery as an attempt"
        get_log_context(delivery).run(
            log.warning,
            "%s; %s",
            describe_event(f"interrupted after {seconds:.1f} s", delivery),
            outcome,
            extra=get_log_fields("message_interrupted", delivery, duration_seconds=seconds),
        )
    omitted = len(running) - MAX_LOGGED_INTERRUPTIONS
    if omitted > 0:
        log.warning(
            "%s more messages were interrupted",
            omitted,
            extra=get_log_fields("messages_interrupted", None, messages=len(running)),
        )
