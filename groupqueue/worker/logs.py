"""Log worker events, outages and interrupted messages."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Any

from django.dispatch import Signal

from groupqueue import conf, signals
from groupqueue.core.delivery import Delivery
from groupqueue.periodic import log_halted, scheduled_handlers

log = logging.getLogger("groupqueue.worker")

_LEVELS = {0: logging.WARNING, 1: logging.INFO, 2: logging.DEBUG, 3: logging.DEBUG}

REMIND_SECONDS = 30.0

MOST_NAMED = 20
LAST_LOGGING_SECONDS = 1.0


def configure_logging(verbosity: int) -> None:
    """Log events, and give the records somewhere to go if the project has not."""
    root = logging.getLogger("groupqueue")
    if not root.hasHandlers():
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter("%(asctime)s %(process)d %(levelname)s %(message)s"))
        root.addHandler(handler)
    if root.level == logging.NOTSET:
        root.setLevel(_LEVELS.get(verbosity, logging.INFO))
    _connect(signals.message_failed, _failed, logging.WARNING)
    _connect(signals.message_dead, _dead, logging.ERROR)
    _connect(signals.message_expired, _expired, logging.INFO)
    _connect(signals.group_halted, _halted, logging.ERROR)
    _connect(signals.lease_lost, _lost, logging.WARNING)
    _connect(signals.worker_started, _worker_started, logging.INFO)
    _connect(signals.worker_stopping, _worker_stopping, logging.INFO)
    # Every message pays for these two, so they are made only where they are read.
    _connect(signals.message_started, _started, logging.DEBUG)
    _connect(signals.message_succeeded, _succeeded, logging.DEBUG)


def _connect(signal: Signal, receiver: Any, level: int) -> None:
    if log.isEnabledFor(level):
        signal.connect(receiver, dispatch_uid=f"groupqueue.logs.{receiver.__name__}")


def fields_of(action: str, delivery: Delivery | None, **more: object) -> dict[str, object]:
    """Return what a record says beside its text, for `extra`."""
    fields: dict[str, object] = {"action": action, **more}
    if delivery is not None:
        fields |= {
            "message_id": delivery.id,
            "group": delivery.group,
            "topic": delivery.topic,
            "queue": delivery.queue,
            "attempt": delivery.attempt,
        }
    return fields


def _started(delivery: Delivery, **_: Any) -> None:
    log.debug("message started: %s", delivery, extra=fields_of("message_started", delivery))


def _succeeded(delivery: Delivery, duration_seconds: float, **_: Any) -> None:
    log.debug(
        "message succeeded: %s",
        delivery,
        extra=fields_of("message_succeeded", delivery, duration_seconds=duration_seconds),
    )


def _failed(
    delivery: Delivery, error: BaseException, retry_seconds: float | None, **_: Any
) -> None:
    next_step = "given up" if retry_seconds is None else f"next attempt in {retry_seconds:.1f} s"
    log.warning(
        "message failed: %s of queue %r; %s",
        delivery,
        delivery.queue,
        next_step,
        # The record of a message's end has the traceback, too.
        exc_info=None if retry_seconds is None else error,
        extra=fields_of("message_failed", delivery, retry_seconds=retry_seconds),
    )


def _expired(message_id: str, group: str, queue: str, **_: Any) -> None:
    log.info(
        "message %s of group %r in queue %r was dropped: it had expired",
        message_id,
        group,
        queue,
        extra=fields_of("message_expired", None, message_id=message_id, group=group, queue=queue),
    )


def _dead(**facts: Any) -> None:
    _given_up("message_dead", "message set aside as a dead letter: group %r, %s: %s", **facts)


def _halted(**facts: Any) -> None:
    text = "group %r is halted until an operator resumes it, %s: %s"
    _given_up("group_halted", text, **facts)
    for handler, schedule in scheduled_handlers(facts["queue"]):
        if schedule.group == facts["group"]:
            log_halted(handler, schedule)


def _given_up(
    action: str,
    text: str,
    *,
    delivery: Delivery | None,
    message_id: str,
    group: str,
    queue: str,
    reason: str,
    error: str,
    exception: BaseException | None,
    **_: Any,
) -> None:
    facts = {"message_id": message_id, "group": group, "queue": queue, "reason": reason}
    log.error(
        text, group, reason, error, exc_info=exception, extra=fields_of(action, delivery, **facts)
    )


def _lost(delivery: Delivery, **_: Any) -> None:
    log.warning("lease lost: %s", delivery, extra=fields_of("lease_lost", delivery))


def _worker_started(worker_id: str, queues: tuple[str, ...], **_: Any) -> None:
    log.info("worker %s started", worker_id, extra=fields_of("worker_started", None, queues=queues))


def _worker_stopping(worker_id: str, reason: str, **_: Any) -> None:
    log.info(
        "worker %s takes no new messages: %s",
        worker_id,
        reason,
        extra=fields_of("worker_stopping", None, reason=reason),
    )


# Outages ----------------------------------------------------------------------------------


def place(queue: str, shard: int | None) -> str:
    """Name a queue for the log, and its shard if it has several."""
    if shard is None or (not shard and conf.get_config(queue).shards.layout.in_use == 1):
        return f"queue {queue!r}"
    return f"shard {shard} of queue {queue!r}"


class OutageLogger:
    """Tells of one shard's outages: when one begins, now and then while it lasts, at its end.

    The threads that ask the server tell it of every attempt.
    """

    def __init__(self, queue: str, shard: int | None = None, *, by: str = "") -> None:
        self._queue = queue
        self._shard = shard
        self._by = by and f" by {by}"
        self._began_at: float | None = None
        self._remind_at = 0.0
        self._lock = threading.Lock()

    def failed(self, error: Exception) -> None:
        """Note an attempt that failed."""
        now = time.monotonic()
        with self._lock:
            if self._began_at is None:
                self._began_at = now
            elif now < self._remind_at:
                return
            self._remind_at = now + REMIND_SECONDS
            lasted_seconds = now - self._began_at
        since = f" for {lasted_seconds:.0f} s" if lasted_seconds else ""
        log.warning(
            "%s cannot be reached%s%s; trying again: %s",
            place(self._queue, self._shard),
            self._by,
            since,
            error,
            extra=self._fields("queue_unreachable", lasted_seconds),
        )

    def answered(self) -> None:
        """Note an attempt that succeeded."""
        if self._began_at is None:  # nearly always, and not worth a lock
            return
        with self._lock:
            if self._began_at is None:
                return
            lasted_seconds = time.monotonic() - self._began_at
            self._began_at = None
        log.info(
            "%s is reached again%s after %.1f s",
            place(self._queue, self._shard),
            self._by,
            lasted_seconds,
            extra=self._fields("queue_reached_again", lasted_seconds),
        )

    def _fields(self, action: str, lasted_seconds: float) -> dict[str, object]:
        return {
            "action": action,
            "queue": self._queue,
            "shard": self._shard or 0,
            "outage_seconds": round(lasted_seconds, 1),
        }


class OutageLoggers(dict[tuple[str, int], OutageLogger]):
    """The outages that renewals and heartbeats meet, by queue and shard."""

    def __missing__(self, key: tuple[str, int]) -> OutageLogger:
        return self.setdefault(key, OutageLogger(*key, by="the lease keeper"))


# Interrupted messages ---------------------------------------------------------------------


@contextlib.contextmanager
def naming_interrupted(running: Sequence[tuple[Delivery, float]]) -> Iterator[None]:
    """Log the messages whose handlers are cut off, given how many seconds each has run.

    Their leases are handed back meanwhile: neither a slow log nor a server that does not answer
    keeps the other waiting.
    """
    naming = threading.Thread(target=_name, args=(running,), daemon=True)
    with contextlib.suppress(RuntimeError):  # the system has no thread left
        naming.start()
    yield
    if naming.ident:
        naming.join(LAST_LOGGING_SECONDS)


def _name(running: Sequence[tuple[Delivery, float]]) -> None:
    for delivery, seconds in running[:MOST_NAMED]:
        log.warning(
            "message interrupted after %.1f s: %s of queue %r; %s",
            seconds,
            delivery,
            delivery.queue,
            "its lease was lost before" if delivery.lease_lost else "it is handed back, uncounted",
            extra=fields_of("message_interrupted", delivery, duration_seconds=seconds),
        )
    if (more := len(running) - MOST_NAMED) > 0:
        log.warning(
            "%s more messages were interrupted",
            more,
            extra=fields_of("messages_interrupted", None, messages=len(running)),
        )
