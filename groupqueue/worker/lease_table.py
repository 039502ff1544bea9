"""The table of the leases that a worker process holds, from claim to settlement.

Every change of state goes through `LeaseTable`, which mirrors it on the board. The worker's counts
are derived from the table.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from groupqueue.core.calls.worker import (
    MAX_BATCH,
    LeaseRow,
    decode_lease,
    decode_token,
    is_last_message,
    was_interrupted,
)
from groupqueue.core.delivery import Delivery
from groupqueue.core.settlements import Settlement, TaskSuccess
from groupqueue.worker.board import Activity, Board
from groupqueue.worker.call import CallResult, HandlerCall
from groupqueue.worker.leases import (
    FINISHED,
    PREPARING,
    QUEUED,
    RUNNING,
    SETTLED,
    WAITING,
    OwnedLease,
    Source,
)

# Looking up an enum member is too slow for the hot path.
_UNSTARTED, _PREPARING, _RUNNING, _RUNNING_OTHERS, _RAN = map(int, Activity)

IDLE_AFTER_SECONDS = 1.0
MAX_IDLE_WAIT_SECONDS = 5.0


class Claims(NamedTuple):
    """The leases in the reply to a fetch."""

    source: Source
    rows: Sequence[LeaseRow]
    places: Sequence[bytes]
    expires_at: float
    lease_size: int
    """The number of messages per lease that the fetch requested."""
    preferred: int = 0
    """How many of the first leases were claimed by priority."""


class LeaseTable:
    """Owns a process's leases and calls.

    Any thread may use the methods for calls and renewals. The others belong to the dispatcher.
    """

    def __init__(
        self, *, concurrency: int = 1, max_messages: int | None = None, board: Board | None = None
    ) -> None:
        """Initialise a table that allows `concurrency` calls to run at once."""
        self.concurrency = concurrency
        self.board = board or Board()
        self.unplanned = 0
        """The number of leases that the planner hasn't taken yet."""
        self.claimed_from: Source | None = None
        """The source of those leases, if there are any."""
        self.queued: deque[HandlerCall] = deque()
        self.running: dict[HandlerCall, None] = {}
        self.splits: deque[list[OwnedLease]] = deque()
        """The leases of failed cross-group batches, for the planner to divide."""
        self.last_started_at = 0.0
        self.processed = self.failed = 0
        self.attempted = 0
        """The number of messages that were finished or that raised an error."""
        self.charged = 0
        """The number of messages in finished leases that count towards --max-messages."""
        self._leases: dict[int, OwnedLease] = {}
        self._claimed: list[OwnedLease] = []
        self._undecoded: list[Claims] = []
        self._max_messages = max_messages
        self._is_closed = False
        self._lock = threading.RLock()
        self._is_active = threading.Event()

    # Counts ---------------------------------------------------------------------------------

    def __len__(self) -> int:
        with self._lock:
            return len(self._leases) - len(self._claimed) + self.unplanned

    def all(self) -> list[OwnedLease]:
        """Return the leases in claim order."""
        with self._lock:
            self._decode()
            return list(self._leases.values())

    @property
    def claimed(self) -> list[OwnedLease]:
        """The leases that the planner hasn't taken yet."""
        with self._lock:
            self._decode()
            return self._claimed

    @property
    def load(self) -> int:
        """The number of calls that are running or prefetched, counting each unplanned lease."""
        with self._lock:
            return self.unplanned + len(self.queued) + len(self.running)

    @property
    def messages_left(self) -> int | None:
        """The number of messages that may still be claimed, or None if there is no limit."""
        if self._max_messages is None:
            return None
        with self._lock:
            unfinished = (owned for owned in self.all() if owned.state < FINISHED)
            return (
                self._max_messages - self.charged - sum(1 + len(h.lease.rest) for h in unfinished)
            )

    def clamp(self, groups: int) -> int:
        """Limit the number of groups to claim to what the table can take."""
        groups, left = min(groups, self.board.capacity - len(self)), self.messages_left
        return max(0, groups if left is None else min(groups, left))

    def wait_if_idle(self, seconds: float = MAX_IDLE_WAIT_SECONDS) -> bool:
        """If the process is idle, wait up to `seconds` for a lease and return True. Thread-safe."""
        # Under steady load, waking the waiting threads for each message would delay it.
        if time.monotonic() - self.last_started_at < IDLE_AFTER_SECONDS:
            return False
        with self._lock:
            if len(self):
                return False
            self._is_active.clear()
        self._is_active.wait(seconds)
        return True

    def get_running(self, source: Source | None = None) -> list[tuple[Delivery, float]]:
        """Return `(delivery, seconds)` for each running message, longest first."""
        now, messages = time.monotonic(), []
        for call in list(self.running):
            acknowledged = set(call.get_acknowledged())
            messages += [
                (delivery, now - call.started_at)
                for owned in call.leases
                if call.started_at and source in (None, owned.source)
                for delivery in owned.deliveries[owned.done :]
                if delivery not in acknowledged
            ]
        return sorted(messages, key=lambda item: item[1], reverse=True)

    # Claiming and planning ------------------------------------------------------------------

    def add(self, claims: Claims) -> None:
        """Add newly claimed leases. They are decoded on first use, while Redis runs a fetch."""
        if claims.rows:
            with self._lock:
                self._undecoded.append(claims)
                self.unplanned += len(claims.rows)
            if not self._is_active.is_set():
                self.board.pulse()  # A handler may take the GIL before the pulse thread resumes.
                self._is_active.set()
            source = self.claimed_from = claims.source
            source.last_token = max(source.last_token, decode_token(claims.rows[-1]))

    def take_claimed(self) -> list[OwnedLease]:
        """Return the new leases, for the planner."""
        with self._lock:
            self._decode()
            claimed, self._claimed, self.unplanned, self.claimed_from = self._claimed, [], 0, None
        return claimed

    def prepare(self, owned: OwnedLease, timeout_seconds: float | None, label: str = "") -> None:
        """Record that code which may crash or hang is about to run for a lease."""
        owned.move(PREPARING)
        source, lease = owned.source, owned.lease
        key = lease.key if lease.lane else lease.group.encode("utf-8", "surrogateescape")
        started_at, deadline = 0.0, math.inf
        if timeout_seconds:
            # An import may take longer than the handler is allowed to.
            started_at = time.monotonic()
            deadline = started_at + max(timeout_seconds, source.visibility_seconds)
        self.board.write(
            owned.offset,
            lease.token,
            source.queue_index,
            source.shard,
            lease.id.encode("utf-8", "surrogateescape"),
            len(key),
            key,
            started_at,
            deadline,
            threading.get_ident(),
            label.encode("utf-8", "replace") if label else b"",
            _PREPARING,
        )

    def mark_waiting(self, owned: OwnedLease) -> None:
        """Record that a lease is waiting in the planner."""
        owned.move(WAITING)
        self.board.write_activity(owned.offset, _RAN if owned.started else _UNSTARTED)

    def enqueue(self, calls: Iterable[HandlerCall]) -> None:
        """Queue calls until they can be admitted."""
        for call in calls:
            for owned in call.leases:
                owned.move(QUEUED)
            call.queued = self.queued
            self.queued.append(call)

    def resolve(
        self, owned: OwnedLease, settlement: Settlement, error: BaseException | None = None
    ) -> None:
        """Finish a lease without calling its handler."""
        with self._lock:
            self._finish(owned, settlement, error)

    def give_back(self, leases: Iterable[OwnedLease]) -> None:
        """Finish waiting leases so that they cost no attempt, rate allowance or place in line."""
        with self._lock:
            for owned in leases:
                self._finish(owned, Settlement.unclaim(owned.lease, owned.place), is_charged=False)

    def give_back_queued(self, *, keep_splits: bool) -> None:
        """Give back the leases of the queued calls."""
        with self._lock:
            calls = [call for call in self.queued if not (keep_splits and call.is_split)]
            for call in calls:
                self.queued.remove(call)
        self.give_back(owned for call in calls for owned in call.leases)

    def remove(self, leases: Iterable[OwnedLease]) -> None:
        """Remove leases that have ended in Redis."""
        with self._lock:
            for owned in leases:
                if owned.state is FINISHED:
                    owned.source.finished.remove(owned)
                owned.move(SETTLED)
                del self._leases[owned.offset]
                self.board.free(owned.offset)

    # Calls ----------------------------------------------------------------------------------

    def start_next(self) -> HandlerCall | None:
        """Admit the oldest queued call, if the concurrency allows it, and return that call."""
        with self._lock:
            if not self.queued or len(self.running) == self.concurrency or self._is_closed:
                return None
            call = self.queued.popleft()
            for owned in call.leases:
                owned.move(RUNNING)
            self.running[call] = None
            call.admitted_at = self.last_started_at = time.monotonic()
            return call

    def withdraw(self, call: HandlerCall) -> None:
        """Give back the leases of a call that was admitted but must not begin."""
        self.give_back(call.leases)
        with self._lock:
            del self.running[call]

    def begin(self, call: HandlerCall) -> None:
        """Record that the current thread is about to run a call, and start its timeout."""
        thread = call.thread = threading.get_ident()
        now = call.started_at = time.monotonic()
        handler, leases = call.handler, call.leases
        if seconds := handler.timeout_for(call.queue):
            call.deadline = now + seconds
        for owned in leases:
            owned.started = len(owned.deliveries)
            activity = _RUNNING if owned.started == len(leases) == 1 else _RUNNING_OTHERS
            self.board.write_status(
                owned.offset, now, call.deadline, thread, handler.label, activity
            )

    def finish(self, call: HandlerCall, result: CallResult) -> None:
        """Apply the result of a call to its leases, and stop counting it as running."""
        finished, _, settlement, error = result
        with self._lock:
            del self.running[call]
            if len(call.leases) > 1:
                self._finish_shared(call, result)
                return
            owned = call.leases[0]
            _record_progress(owned, call, result, len(finished), settlement)
            if settlement is None:
                settlement = Settlement.ack(owned.lease, owned.done)
            else:
                settlement = settlement._replace(lease=owned.lease, done=owned.done)
                _record_failure(call, result)
            if call.deliveries[0].task_result is not None:
                settlement = _add_task_result(settlement, call)
            self._finish(owned, settlement, error)

    def advance(self, call: HandlerCall, result: CallResult) -> None:
        """Apply a successful result, but count the call as running while preparing the next one.

        The caller must then call `proceed`.
        """
        owned = call.leases[0]
        with self._lock:
            _record_progress(owned, call, result, len(result.finished), None)
            call.deadline, call.timeout = math.inf, None
            owned.move(PREPARING)
        if seconds := call.handler.timeout_for(call.queue):
            self.prepare(owned, seconds)
        else:
            self.board.write_activity(owned.offset, _PREPARING)

    def proceed(self, call: HandlerCall, following: HandlerCall | None) -> HandlerCall | None:
        """Replace a call with its lease's next call and return that, or finish the lease."""
        owned = call.leases[0]
        with self._lock:
            del self.running[call]
            if following is None or owned.is_lost or self._is_closed:
                self._finish(owned, Settlement.ack(owned.lease, owned.done))
                return None
            owned.move(RUNNING)
            self.board.write_activity(owned.offset, _RAN)
            owned.handler, following.admitted_at = following.handler, call.admitted_at
            owned.deliveries += following.deliveries
            self.running[following] = None
            return following

    # Renewal and exit -----------------------------------------------------------------------

    def renew(self, leases: Iterable[OwnedLease], requested_at: float) -> None:
        """Record a successful renewal."""
        for owned in leases:
            owned.expires_at = requested_at + owned.source.visibility_seconds

    def lose(self, owned: OwnedLease) -> list[Delivery]:
        """Mark a lease as lost and return its messages, unless that has been done before."""
        with self._lock:
            deliveries = [] if owned.is_lost else list(owned.deliveries)
            owned.is_lost = True
        for delivery in deliveries:
            delivery.mark_lost()
        return deliveries

    @contextlib.contextmanager
    def closing(
        self, *, has_manual_commits: bool = False
    ) -> Iterator[dict[OwnedLease, Settlement]]:
        """Abandon all calls and lose all leases, because the process is about to exit.

        Yield a settlement for each lease that was still valid. No call ends within the block.
        """
        with self._lock:
            self._is_closed = True
            calls = {owned: call for call in self.running for owned in call.leases}
            for call in self.running:
                call.is_abandoned = True
                call.awaits_commit |= has_manual_commits
            settlements = {
                owned: owned.settlement or _release_unfinished(owned, calls.get(owned))
                for owned in self.all()
                if not owned.is_lost
            }
            for owned in self.all():
                self.lose(owned)
            yield settlements

    def _decode(self) -> None:
        while self._undecoded:
            source, rows, places, expires_at, lease_size, preferred = self._undecoded.pop(0)
            for index, (row, place) in enumerate(zip(rows, places, strict=True)):
                size = MAX_BATCH if len(row) > 6 and is_last_message(row) else lease_size
                lease, offset = decode_lease(row), self.board.allocate()
                owned = self._leases[offset] = OwnedLease(
                    source, lease, place, expires_at, size, offset, [], index < preferred
                )
                if row[3] != b"0":
                    owned.was_interrupted = was_interrupted(row)
                self._claimed.append(owned)

    def _finish_shared(self, call: HandlerCall, result: CallResult) -> None:
        _record_failure(call, result)
        finished, split = set(result.finished), []
        for owned in call.leases:
            count = len(finished.intersection(owned.deliveries))
            if count or result.settlement is None:
                _record_progress(owned, call, result, count, None)
                self._finish(owned, Settlement.ack(owned.lease, count))  # The rest is released.
            elif owned.is_lost:
                self._finish(owned, Settlement.release(owned.lease))
            elif result.is_split:
                self.mark_waiting(owned)
                split.append(owned)
            else:
                self._finish(owned, result.settlement._replace(lease=owned.lease, done=0))
        if split:
            self.splits.append(split)

    def _finish(
        self,
        owned: OwnedLease,
        settlement: Settlement,
        error: BaseException | None = None,
        *,
        is_charged: bool = True,
    ) -> None:
        owned.move(FINISHED)
        self.board.write_activity(owned.offset, _RAN if owned.started else _UNSTARTED)
        if owned.lease.rest or not owned.started:
            settlement = _add_finished_results(_add_unused(settlement, owned), owned)
        owned.settlement, owned.error = settlement, error
        owned.source.finished.append(owned)
        outcome, done = settlement.outcome, settlement.done
        self.processed += done
        if outcome == "ack":
            self.charged += done
            self.attempted += done
            return
        messages = done + 1
        self.failed += outcome != "release"
        if is_charged:  # A batch that is split counts when its messages run again.
            self.charged += done if settlement.is_split else messages
        self.attempted += messages if done or error is not None else 0


def _record_failure(call: HandlerCall, result: CallResult) -> None:
    if result.is_failure:
        call.leases[0].source.metrics.failed[call.handler.label].append(result.seconds)


def _record_progress(
    owned: OwnedLease, call: HandlerCall, result: CallResult, count: int, rest: Settlement | None
) -> None:
    if count:
        owned.done += count
        owned.source.metrics.handled[call.handler.label].extend([result.seconds] * count)
    if call.queue.history:
        owned.timings = owned.timings or []
        owned.timings += [(call.handler.label, result.seconds)] * (count + (rest is not None))


def _get_result(delivery: Delivery) -> TaskSuccess | None:
    """Return a task's result. A failover can lose a stored one, so it is sent until it expires."""
    result, stored_at = delivery.task_result, delivery.result_stored_at
    if result and stored_at and time.monotonic() - stored_at >= result.retention_ms / 1000:
        return None
    return result


def _add_task_result(settlement: Settlement, call: HandlerCall) -> Settlement:
    """Add a task's result, unless the task's work was rolled back."""
    result = _get_result(call.deliveries[0])
    if result is not None and (settlement.outcome == "ack" or call.is_committed):
        return Settlement._make((*settlement[:-1], result))
    return settlement


def _add_finished_results(settlement: Settlement, owned: OwnedLease) -> Settlement:
    """Add the results of all tasks that the settlement acknowledges."""
    results = map(_get_result, owned.deliveries[: settlement.done])
    others = [result for result in results if result and result is not settlement.result]
    if not others:
        return settlement
    result = settlement.result or others.pop()
    return settlement._replace(result=result._replace(others=tuple(others)))


def _add_unused(settlement: Settlement, owned: OwnedLease) -> Settlement:
    """Return the rate allowance of the messages that never ran."""
    if not settlement.lease.id:  # It isn't known which messages the lease still covers.
        return settlement
    ran = max(owned.started, settlement.outcome != "release")
    unused = 1 + len(owned.lease.rest) - ran
    return settlement._replace(unused=unused) if unused > 0 else settlement


def _release_unfinished(owned: OwnedLease, call: HandlerCall | None) -> Settlement:
    done = owned.done
    if call and call.is_committed and call.timeout:  # Running it again would only hang again.
        done = owned.started
    elif call and not call.awaits_commit:
        done += len(set(call.get_acknowledged()).intersection(owned.deliveries))
    lease = owned.lease
    settlement = Settlement.ack(lease, done) if done else Settlement.release(lease)
    if not owned.started:
        settlement = Settlement.unclaim(lease, owned.place)
    settlement = _add_unused(settlement, owned)
    if call and call.is_committed:
        settlement = _add_task_result(settlement, call)
    elif not done:  # The planner may be waiting for the reply to a call that replaced the head.
        settlement = settlement._replace(lease=lease._replace(id=""))
    return _add_finished_results(settlement, owned)
