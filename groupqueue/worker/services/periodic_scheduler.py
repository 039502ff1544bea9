"""Publish periodic messages from workers, without a leader.

Every worker submits every tick, in order. The `tick` script publishes the first submission and
ignores the others. Each schedule uses the clock of its group's shard, and doesn't depend on any
other shard.
"""

from __future__ import annotations

import datetime
import logging
import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from django.db import connections

from groupqueue import conf, signals
from groupqueue.core import calls
from groupqueue.core.messages import Envelope, from_epoch_ms
from groupqueue.core.periodic_schedules import Schedule
from groupqueue.exceptions import GroupQueueError, ServerUnavailable
from groupqueue.periodic import (
    ON_TIME_SECONDS,
    build_tick_envelope,
    get_schedules,
    log_halted,
    status_flow,
    tick_flow,
)
from groupqueue.registry.tasks import task_tick_published
from groupqueue.signals import published_signal_arguments
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.background_threads import ShardThreads
from groupqueue.worker.execution import stray_loops
from groupqueue.worker.execution.database_connections import clean_connections
from groupqueue.worker.logs import OutageLogger

T = TypeVar("T")

log = logging.getLogger("groupqueue.worker")

RETRY_SECONDS = 5.0
# The monotonic clock may stop while the machine is suspended.
CLOCK_SYNC_SECONDS = 60.0
HALT_CHECK_SECONDS = 60.0
# The limit applies per schedule, and keeps overdue ticks from delaying other schedules.
MAX_TICKS_PER_PASS = 10
# A schedule's key expires 30 days after the last submission, but it may tick only once a year.
MAX_IDLE_MS = 24 * 3600 * 1000
SKIP_REASONS = {
    "late": "no worker was running when it was due",
    "running": "the previous message has not finished",
    "full": "its group is full",
    "paused": "the topic is paused",
}


class Scheduler:
    """Publishes the messages of one queue's schedules when they are due, by the server's clock."""

    def __init__(
        self, queue: str, transport: RedisTransport, *, send_signal: Callable[..., None]
    ) -> None:
        """Initialise the scheduler. `send_signal` must not wait for the signal's receivers."""
        self._queue = queue
        self._transport = transport
        self._send_signal = send_signal
        self._shards = conf.get_config(queue).shards
        self._started_at = time.monotonic()
        self._cursors: dict[str, _Cursor] = {}
        """By topic."""
        self._clocks: defaultdict[int, _ServerClock] = defaultdict(_ServerClock)
        """By shard."""
        self._outages: dict[int, OutageLogger] = {}
        self._threads = ShardThreads("scheduler")
        self._lock = threading.Lock()

    def publish_due(self, *, wait: bool = True) -> None:
        """Publish the ticks that are due. Errors are logged, and the tick is retried later.

        With `wait=False`, a slow shard is left to finish in the background.
        """
        with self._lock:
            caller = threading.current_thread()
            for shard, cursors in self._due_by_shard().items():
                self._threads.run(
                    self._queue, shard, partial(self._publish_to_shard, shard, cursors, caller)
                )
        if wait:
            self._threads.join()

    def _due_by_shard(self) -> dict[int, list[_Cursor]]:
        """Return the cursors of the schedules that may have a tick to submit, by shard."""
        due = defaultdict(list)
        for schedule in get_schedules(self._queue).values():
            cursor = self._cursors.get(schedule.topic)
            if cursor is None or cursor.schedule is not schedule:  # New or redefined.
                cursor = self._cursors[schedule.topic] = _Cursor(schedule)
            shard = self._shards.layout.shard_of(schedule.group)
            clock = self._clocks[shard]
            is_due = clock.is_stale or cursor.is_due(clock.now_ms)
            if is_due and time.monotonic() >= cursor.retry_at:
                due[shard].append(cursor)
        return due

    def _publish_to_shard(
        self, shard: int, cursors: Sequence[_Cursor], caller: threading.Thread
    ) -> None:
        """Submit the due ticks of one shard's schedules, and delay the schedules that fail.

        This runs in `caller`, the thread that called `publish_due`, or in a temporary thread.
        """
        outage = self._outages.setdefault(
            shard, OutageLogger(self._queue, shard, component="the scheduler")
        )
        for cursor in cursors:
            if time.monotonic() < cursor.retry_at:
                continue
            try:
                self._catch_up(shard, cursor)
            except ServerUnavailable as error:
                outage.record_failure(error)
                # The shard's other schedules would fail too, except during resharding, when their
                # groups may already be on a different node.
                affected_cursors = [cursor] if self._shards.layout.is_changing else cursors
                for affected in affected_cursors:
                    affected.retry_at = time.monotonic() + RETRY_SECONDS
            except Exception as error:  # A custom codec can raise anything.
                cursor.retry_at = time.monotonic() + RETRY_SECONDS
                log.warning(
                    "Could not publish the periodic message for topic %r: %s",
                    cursor.schedule.topic,
                    error,
                    exc_info=not isinstance(error, GroupQueueError),
                    extra=self._fields("tick_failed", cursor.schedule),
                )
            else:
                outage.record_success()
        if threading.current_thread() is not caller:
            connections.close_all()  # Close any connections that middleware opened in this thread.

    def _catch_up(self, shard: int, cursor: _Cursor) -> None:
        """Submit a schedule's due ticks, oldest first."""
        clock = self._clocks[shard]
        if clock.is_stale:
            # Without any schedules, this call only reads the server's time.
            reply = self._transport.perform(calls.scheduling.ticks(self._shards.prefix(shard), []))
            clock.sync(reply.now_ms)
        if not cursor.since_ms:
            cursor.since_ms = round(clock.ms_at(self._started_at))
        for _ in range(MAX_TICKS_PER_PASS):
            if not cursor.is_due(clock.now_ms):
                return
            tick = cursor.next_tick(from_epoch_ms(clock.now_ms))
            if tick is None:
                return
            outcome, now_ms = self._submit(cursor, tick)
            clock.sync(now_ms)
            if outcome == "early":  # The estimate of the server's time was ahead.
                cursor.due_ms = now_ms
                return
            cursor.advance(tick, now_ms)
            if outcome != "known":  # Only the first worker to submit a tick warns.
                self._warn_if_halted(cursor)

    def _submit(self, cursor: _Cursor, tick: datetime.datetime) -> calls.scheduling.TickResult:
        """Submit a tick to Redis. Send the signals if it was published, or log why it wasn't."""
        schedule = cursor.schedule
        envelope = _build_message(schedule, tick)
        tick_ms = round(tick.timestamp() * 1000)
        # A tick is resubmitted daily to keep the schedule's key. If Redis has lost that key, don't
        # publish the tick again, since its inbox record may have expired. Without the key, the
        # script skips ticks from before `since_ms`.
        since_ms = tick_ms + 1 if tick == cursor.last_tick else cursor.since_ms
        result = self._run(tick_flow(schedule, envelope, tick_ms=tick_ms, since_ms=since_ms))
        if result.word == "published":
            for sender, arguments in published_signal_arguments(self._queue, [envelope], ()):
                self._send_signal(signals.message_published, sender, **arguments)
            if task := schedule.message:
                self._send_signal(
                    task_tick_published, None, payload=task.payload, message_id=envelope.id
                )
        elif result.word in SKIP_REASONS:
            log.log(
                logging.WARNING if result.word == "full" else logging.INFO,
                "Skipped the periodic message for topic %r at %s: %s",
                schedule.topic,
                tick.isoformat(),
                SKIP_REASONS[result.word],
                extra=self._fields("tick_left_out", schedule),
            )
        return result

    def _warn_if_halted(self, cursor: _Cursor) -> None:
        if time.monotonic() < cursor.halt_check_at:
            return
        cursor.halt_check_at = time.monotonic() + HALT_CHECK_SECONDS
        [status] = self._run(status_flow(self._shards, [cursor.schedule]))
        if status.state == "halted":
            log_halted(cursor.schedule)

    def _run(self, flow: calls.Flow[T]) -> T:
        return calls.run_flow(flow, self._transport.perform, _raise_instead_of_sleeping)

    def _fields(self, action: str, schedule: Schedule) -> dict[str, str]:
        return {"action": action, "topic": schedule.topic, "queue": self._queue}


@dataclass(slots=True)
class _Cursor:
    """This worker's position in a schedule.

    Fields that end in `_ms` use the server's clock, and those that end in `_at` are monotonic.
    """

    schedule: Schedule
    since_ms: int = 0
    """When the worker started, or 0 until the server's time is known."""
    last_tick: datetime.datetime | None = None
    """The last tick that this worker submitted."""
    due_ms: float = 0
    """When to submit the next tick."""
    retry_at: float = -math.inf
    """When the delay after an error ends."""
    halt_check_at: float = -math.inf

    def is_due(self, now_ms: float) -> bool:
        """Return whether the next tick is due or the server's clock has been set back."""
        last_ms = self.last_tick.timestamp() * 1000 if self.last_tick else 0
        was_clock_set_back = now_ms < last_ms - ON_TIME_SECONDS * 1000
        return now_ms >= self.due_ms or was_clock_set_back

    def next_tick(self, now: datetime.datetime) -> datetime.datetime | None:
        """Return the oldest tick that has not been submitted.

        If that tick is so old that it counts as missed, return the most recent tick instead.
        """
        times = self.schedule.times
        if self.last_tick is None:
            pending_since: datetime.datetime | None = from_epoch_ms(self.since_ms)
        else:
            pending_since = times.following(self.last_tick)
        if pending_since is not None:
            # This is negative for a daily resubmission, or if the clock has been set back.
            late_seconds = (now - pending_since).total_seconds()
            if 0 <= late_seconds <= ON_TIME_SECONDS:
                return times.latest(pending_since)  # The last tick at or before that time.
        return times.latest(now)

    def advance(self, tick: datetime.datetime, now_ms: int) -> None:
        """Record that a tick was submitted."""
        following = self.schedule.times.following(tick)
        self.last_tick = tick
        due_ms = following.timestamp() * 1000 if following else math.inf
        self.due_ms = min(due_ms, now_ms + MAX_IDLE_MS)


class _ServerClock:
    """An estimate of a shard's time, based on its last reply."""

    def __init__(self) -> None:
        self._offset_ms = 0.0
        self._synced_at = -math.inf

    @property
    def is_stale(self) -> bool:
        return time.monotonic() - self._synced_at >= CLOCK_SYNC_SECONDS

    @property
    def now_ms(self) -> float:
        return self.ms_at(time.monotonic())

    def ms_at(self, monotonic: float) -> float:
        return monotonic * 1000 + self._offset_ms

    def sync(self, now_ms: int) -> None:
        self._offset_ms = now_ms - time.monotonic() * 1000
        self._synced_at = time.monotonic()


def _build_message(schedule: Schedule, tick: datetime.datetime) -> Envelope:
    if not conf.get_config(schedule.queue).middleware:
        return build_tick_envelope(schedule, tick)
    clean_connections()  # Middleware may query the database.
    try:
        return build_tick_envelope(schedule, tick)
    finally:
        stray_loops.detach()
        clean_connections()


def _raise_instead_of_sleeping(_seconds: float) -> None:
    """Fail instead of waiting for a migrating group, which would delay other schedules."""
    raise GroupQueueError("the group is being moved to another shard")
