"""The table of the leases that a worker process holds, from claim to settlement.

Every change of state goes through `LeaseTable`, which mirrors it on the scoreboard. The worker's
counts are derived from the table. A lease normally passes through these methods:

    add                     A fetch has claimed the lease.
    take_claimed            The planner takes the lease,
    prepare, mark_waiting   decodes its messages
    enqueue                 and builds its call.
    start_next              The call is admitted: it now counts towards --concurrency.
    begin                   A handler thread or the event loop runs the call.
    record_success          With --batch, a call that succeeds
    replace_call            is followed by the next call of the same lease.
    finish                  The lease gets its settlement and joins `Source.finished`.
    remove                  A later fetch has delivered the settlement to Redis.

`resolve` and `give_back` finish a lease without a call.

The *scoreboard* is shared memory with an entry for each lease, at `owned.offset`. It shows the
supervisor what the process was doing if it hangs or dies.

A lease covers its group's first message, the *head*, and any later messages in `lease.rest`.
`owned.started` of these messages have been passed to a handler, and `owned.done` are finished.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from groupqueue.core.calls.worker.lease_rows import (
    FAILURES_INDEX,
    FIXED_FIELDS,
    NO_FAILURES,
    LeaseRow,
    decode_lease,
    decode_token,
    decode_waited_ms,
    is_last_message,
    was_interrupted,
)
from groupqueue.core.delivery import Delivery
from groupqueue.core.settlements import Settlement, TaskSuccess
from groupqueue.worker.call import AttemptOutcome, CallResult, HandlerCall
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
from groupqueue.worker.scoreboard import Activity, Scoreboard

# The activities that the scoreboard shows. Looking up an enum member is too slow for the hot path.
_SCOREBOARD_UNSTARTED = int(Activity.UNSTARTED)
_SCOREBOARD_PREPARING = int(Activity.PREPARING)
_SCOREBOARD_RUNNING = int(Activity.RUNNING)
_SCOREBOARD_RUNNING_OTHERS = int(Activity.RUNNING_OTHERS)
_SCOREBOARD_RAN = int(Activity.RAN)

IDLE_AFTER_SECONDS = 1.0
MAX_IDLE_WAIT_SECONDS = 5.0


class Claims(NamedTuple):
    """The leases in the reply to a fetch."""

    source: Source
    rows: Sequence[LeaseRow]
    places: Sequence[bytes]
    """For each row, the group's place in line before the claim, which `give_back` restores."""
    expires_at: float
    lease_size: int
    """The number of messages per lease that the fetch requested."""
    preferred: int = 0
    """How many of the first leases were claimed by priority."""


class LeaseTable:
    """Owns a process's leases and calls.

    Any thread may use the methods for counts, calls, renewal and exit. The methods for claiming and
    planning belong to the thread that acts as the dispatcher.

    `_lock` keeps the collections and counters consistent with each other. `queued` and `running`
    may be read without the lock, but must be copied with `list()`, which is atomic, to be iterated.
    """

    def __init__(
        self,
        *,
        concurrency: int = 1,
        max_messages: int | None = None,
        scoreboard: Scoreboard | None = None,
    ) -> None:
        """Initialise a table that allows `concurrency` calls to run at once."""
        self.concurrency = concurrency
        self.scoreboard = scoreboard or Scoreboard()
        self.unplanned = 0
        """The number of leases that the planner hasn't taken yet."""
        self.claimed_from: Source | None = None
        """The source of those leases, if there are any."""
        self.queued: deque[HandlerCall] = deque()
        """The calls that are waiting to be admitted, oldest first."""
        self.running: dict[HandlerCall, None] = {}
        """The admitted calls. The dict serves as an ordered set."""
        self.splits: deque[list[OwnedLease]] = deque()
        """The leases of failed cross-group batches, for the planner to divide."""
        self.last_started_at = 0.0
        """The monotonic time at which a call was last admitted."""
        self.processed = 0
        """The number of acknowledged messages."""
        self.failed = 0
        """The number of leases whose outcome was neither an ack nor a release."""
        self.attempted = 0
        """The number of messages that were finished or that raised an error."""
        self.charged = 0
        """The number of messages in finished leases that count towards --max-messages."""
        self._leases: dict[int, OwnedLease] = {}
        """All decoded leases, by their offset on the scoreboard."""
        self._claimed: list[OwnedLease] = []
        """The unplanned leases that have been decoded."""
        self._undecoded: list[Claims] = []
        """The other unplanned leases, as Redis returned them."""
        self._max_messages = max_messages
        self._is_closed = False
        self._lock = threading.RLock()
        self._is_active = threading.Event()
        """Cleared by `wait_if_idle`, and set by the next claim."""

    # Counts ---------------------------------------------------------------------------------

    def __len__(self) -> int:
        with self._lock:
            planned = len(self._leases) - len(self._claimed)
            return planned + self.unplanned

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
            leased = sum(1 + len(owned.lease.rest) for owned in unfinished)
            return self._max_messages - self.charged - leased

    def clamp(self, groups: int) -> int:
        """Limit the number of groups to claim to what the scoreboard and --max-messages allow."""
        groups = min(groups, self.scoreboard.capacity - len(self))
        messages_left = self.messages_left
        if messages_left is not None:
            groups = min(groups, messages_left)
        return max(0, groups)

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
        """Return `(delivery, seconds)` for each running message, longest first.

        If `source` is given, only that shard's messages are included.
        """
        now = time.monotonic()
        messages = []
        for call in list(self.running):
            if not call.started_at:  # The call has been admitted, but hasn't begun.
                continue
            acknowledged = set(call.get_acknowledged())
            for owned in call.leases:
                if source is not None and owned.source is not source:
                    continue
                for delivery in owned.deliveries[owned.done :]:
                    if delivery not in acknowledged:
                        messages.append((delivery, now - call.started_at))
        return sorted(messages, key=lambda item: item[1], reverse=True)

    # Claiming and planning ------------------------------------------------------------------

    def add(self, claims: Claims) -> None:
        """Add newly claimed leases. They are decoded on first use, while Redis runs a fetch."""
        if not claims.rows:
            return
        with self._lock:
            self._undecoded.append(claims)
            self.unplanned += len(claims.rows)
        if not self._is_active.is_set():
            # The pulse, which shows the supervisor that the process responds, slows down while the
            # process is idle. A handler may take the GIL before the pulse thread resumes.
            self.scoreboard.pulse()
            self._is_active.set()
        source = claims.source
        self.claimed_from = source
        source.last_token = max(source.last_token, decode_token(claims.rows[-1]))

    def take_claimed(self) -> list[OwnedLease]:
        """Return the new leases, for the planner."""
        with self._lock:
            self._decode()
            claimed = self._claimed
            self._claimed = []
            self.unplanned = 0
            self.claimed_from = None
        return claimed

    def prepare(self, owned: OwnedLease, timeout_seconds: float | None, label: str = "") -> None:
        """Record that code which may crash or hang is about to run for a lease."""
        owned.move(PREPARING)
        source = owned.source
        lease = owned.lease
        # This always equals `lease.key`, but is faster for a group that isn't concurrent.
        key = lease.key if lease.lane else lease.group.encode("utf-8", "surrogateescape")
        started_at = 0.0
        deadline = math.inf
        if timeout_seconds:
            # An import may take longer than the handler is allowed to.
            started_at = time.monotonic()
            deadline = started_at + max(timeout_seconds, source.visibility_seconds)
        self.scoreboard.write(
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
            _SCOREBOARD_PREPARING,
        )

    def mark_waiting(self, owned: OwnedLease) -> None:
        """Record that a lease is waiting in the planner."""
        owned.move(WAITING)
        self.scoreboard.write_activity(
            owned.offset, _SCOREBOARD_RAN if owned.started else _SCOREBOARD_UNSTARTED
        )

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
        """Give back the leases of queued calls, optionally except for parts of a failed batch."""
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
                self.scoreboard.free(owned.offset)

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
        thread = threading.get_ident()
        now = time.monotonic()
        call.thread = thread
        call.started_at = now
        handler = call.handler
        if seconds := handler.timeout_for(call.queue):
            call.deadline = now + seconds
        for owned in call.leases:
            owned.started = len(owned.deliveries)
            # After a hang, the supervisor needs to know whether only the head can be the cause.
            is_head_only = owned.started == 1 and len(call.leases) == 1
            activity = _SCOREBOARD_RUNNING if is_head_only else _SCOREBOARD_RUNNING_OTHERS
            self.scoreboard.write_status(
                owned.offset, now, call.deadline, thread, handler.label, activity
            )

    def finish(self, call: HandlerCall, result: CallResult) -> None:
        """Apply the result of a call to its leases, and stop counting it as running."""
        with self._lock:
            del self.running[call]
            if len(call.leases) > 1:
                self._finish_shared(call, result)
                return
            owned = call.leases[0]
            _record_progress(owned, call, result, len(result.finished))
            if result.settlement is None:  # All of the call's messages are finished.
                settlement = Settlement.ack(owned.lease, owned.done)
            else:
                settlement = result.settlement._replace(lease=owned.lease, done=owned.done)
                if call.queue.history:  # The history also lists the message that didn't finish.
                    _record_timings(owned, call, result, count=1)
                _record_failure(call, result)
            if call.deliveries[0].task_result is not None:
                settlement = _add_task_result(settlement, call)
            self._finish(owned, settlement, result.error)

    def record_success(self, call: HandlerCall, result: CallResult) -> None:
        """Apply a successful result, but count the call as running while preparing the next one.

        The caller must then call `replace_call`.
        """
        owned = call.leases[0]
        with self._lock:
            _record_progress(owned, call, result, len(result.finished))
            # The call has ended, so the watchdog must not treat it as overdue.
            call.deadline = math.inf
            call.timeout = None
            owned.move(PREPARING)
        if seconds := call.handler.timeout_for(call.queue):
            # This also replaces the call's deadline on the scoreboard.
            self.prepare(owned, seconds)
        else:
            self.scoreboard.write_activity(owned.offset, _SCOREBOARD_PREPARING)

    def replace_call(self, call: HandlerCall, following: HandlerCall | None) -> HandlerCall | None:
        """Replace a call with its lease's next call and return that, or finish the lease."""
        owned = call.leases[0]
        with self._lock:
            del self.running[call]
            if following is None or owned.is_lost or self._is_closed:
                self._finish(owned, Settlement.ack(owned.lease, owned.done))
                return None
            owned.move(RUNNING)
            # The scoreboard shows what a crash would interrupt. The preparation has ended, and the
            # next call only counts as running once `begin()` has recorded it.
            self.scoreboard.write_activity(owned.offset, _SCOREBOARD_RAN)
            # The limit on how long a lease keeps its thread applies to all of its calls together.
            following.admitted_at = call.admitted_at
            owned.handler = following.handler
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

        Yield a settlement for each lease that was still valid. The lock is held throughout the
        block, so no call ends within it. Pass `has_manual_commits` if a database has autocommit
        turned off: the exit may then roll back work that a handler has acknowledged.
        """
        with self._lock:
            self._is_closed = True
            calls = {owned: call for call in self.running for owned in call.leases}
            for call in self.running:
                call.is_abandoned = True
                if has_manual_commits:
                    call.awaits_commit = True
            settlements = {
                owned: owned.settlement or _release_unfinished(owned, calls.get(owned))
                for owned in self.all()
                if not owned.is_lost
            }
            for owned in self.all():
                self.lose(owned)
            yield settlements

    # With the lock held ---------------------------------------------------------------------

    def _decode(self) -> None:
        """Turn the rows that fetches have returned into leases, each with a scoreboard entry."""
        while self._undecoded:
            source, rows, places, expires_at, lease_size, preferred = self._undecoded.pop(0)
            for index, (row, place) in enumerate(zip(rows, places, strict=True)):
                lease = decode_lease(row)
                offset = self.scoreboard.allocate()
                owned = OwnedLease(source, lease, place, expires_at, lease_size, offset, [])
                owned.was_preferred = index < preferred
                # The tests of the length and of NO_FAILURES only save calls for an ordinary row.
                if len(row) > FIXED_FIELDS and is_last_message(row):
                    owned.is_last_message = True
                if row[FAILURES_INDEX] != NO_FAILURES:
                    owned.was_interrupted = was_interrupted(row)
                    owned.waited_ms = decode_waited_ms(row)
                self._leases[offset] = owned
                self._claimed.append(owned)

    def _finish_shared(self, call: HandlerCall, result: CallResult) -> None:
        """Apply the result of a cross-group batch to each of its leases."""
        _record_failure(call, result)
        finished = set(result.finished)
        split = []
        for owned in call.leases:
            count = len(finished.intersection(owned.deliveries))
            if count or result.settlement is None:
                _record_progress(owned, call, result, count)
                self._finish(owned, Settlement.ack(owned.lease, count))  # The rest is released.
            elif owned.is_lost:
                self._finish(owned, Settlement.release(owned.lease))
            elif result.outcome is AttemptOutcome.SPLIT:  # Keep the lease for a smaller batch.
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
        """Queue a lease's settlement for the next fetch, and update the counters.

        `is_charged` says whether an unacknowledged message counts towards --max-messages.
        """
        owned.move(FINISHED)
        self.scoreboard.write_activity(
            owned.offset, _SCOREBOARD_RAN if owned.started else _SCOREBOARD_UNSTARTED
        )
        # The usual lease has one message, which has run: nothing is unused, and `finish` has
        # already added any task result.
        if owned.lease.rest or not owned.started:
            settlement = _add_unused(settlement, owned)
            settlement = _add_finished_results(settlement, owned)
        owned.settlement = settlement
        owned.error = error
        owned.source.finished.append(owned)

        done = settlement.done
        self.processed += done
        if settlement.outcome == "ack":
            self.charged += done
            self.attempted += done
            return
        # Any other outcome applies to one more message, which follows the acknowledged messages.
        messages = done + 1
        if settlement.outcome not in ("release", "decline"):
            self.failed += 1
        if is_charged:  # A batch that is split counts when its messages run again.
            self.charged += done if settlement.is_split else messages
        if done or error is not None:  # Not a lease that was only given back, for example.
            self.attempted += messages


def _record_failure(call: HandlerCall, result: CallResult) -> None:
    metrics = call.leases[0].source.metrics
    if result.is_failure:
        metrics.failed[call.handler.label].append(result.seconds)
    elif result.outcome is AttemptOutcome.DECLINED:
        metrics.declined[call.handler.label].append(result.seconds)


def _record_progress(owned: OwnedLease, call: HandlerCall, result: CallResult, count: int) -> None:
    """Record that a call has finished `count` more messages of a lease."""
    if count:
        owned.done += count
        owned.source.metrics.handled[call.handler.label].extend([result.seconds] * count)
    if call.queue.history:
        _record_timings(owned, call, result, count)


def _record_timings(owned: OwnedLease, call: HandlerCall, result: CallResult, count: int) -> None:
    if owned.timings is None:
        owned.timings = []
    owned.timings += [(call.handler.label, result.seconds)] * count


def _get_result(delivery: Delivery) -> TaskSuccess | None:
    """Return the task result to send with a message's settlement, if any.

    A result that has already been stored is sent again, because a failover may have lost it. That
    stops when its retention ends, so that an expired result doesn't reappear.
    """
    result = delivery.task_result
    stored_at = delivery.result_stored_at
    if result is None or not stored_at:
        return result
    has_expired = time.monotonic() - stored_at >= result.retention_ms / 1000
    return None if has_expired else result


def _add_task_result(settlement: Settlement, call: HandlerCall) -> Settlement:
    """Add a task's expected error, or its return value unless its work was rolled back."""
    result = _get_result(call.deliveries[0])
    if result is not None and (settlement.outcome in ("ack", "decline") or call.is_committed):
        return settlement._replace(result=result)
    return settlement


def _add_finished_results(settlement: Settlement, owned: OwnedLease) -> Settlement:
    """Add the results of all tasks that the settlement acknowledges."""
    results = map(_get_result, owned.deliveries[: settlement.done])
    others = [result for result in results if result and result is not settlement.result]
    if not others:
        return settlement
    # A settlement has a single result, which carries the others.
    result = settlement.result or others.pop()
    return settlement._replace(result=result._replace(others=tuple(others)))


def _add_unused(settlement: Settlement, owned: OwnedLease) -> Settlement:
    """Add the number of messages that never ran, which Redis refunds to the rate limits."""
    if not settlement.lease.id:  # It isn't known which messages the lease still covers.
        return settlement
    used = owned.started
    if not used and settlement.outcome != "release":
        used = 1  # The head got an outcome without a call, for example for an invalid payload.
    unused = 1 + len(owned.lease.rest) - used
    return settlement._replace(unused=unused) if unused > 0 else settlement


def _release_unfinished(owned: OwnedLease, call: HandlerCall | None) -> Settlement:
    """Return the settlement for a lease that is unfinished when the process exits.

    `call` is the lease's running call, if it has one.
    """
    done = _count_done_at_exit(owned, call)
    lease = owned.lease
    if not owned.started:
        settlement = Settlement.unclaim(lease, owned.place)
    elif done:
        settlement = Settlement.ack(lease, done)
    else:
        settlement = Settlement.release(lease)
    settlement = _add_unused(settlement, owned)
    if call and call.is_committed:  # The transaction of `once` has made the task's work permanent.
        settlement = _add_task_result(settlement, call)
    elif not done:
        # Coalescing may just have replaced the head in Redis. An empty id matches any head.
        settlement = settlement._replace(lease=lease._replace(id=""))
    return _add_finished_results(settlement, owned)


def _count_done_at_exit(owned: OwnedLease, call: HandlerCall | None) -> int:
    """Return how many of a lease's messages to acknowledge if its call never ends."""
    if call is None:
        return owned.done
    if call.is_committed and call.timeout:  # Running the call again would only hang again.
        return owned.started
    if call.awaits_commit:  # What the handler has acknowledged may be rolled back.
        return owned.done
    acknowledged = set(call.get_acknowledged()).intersection(owned.deliveries)
    return owned.done + len(acknowledged)
