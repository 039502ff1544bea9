"""How does a worker process keep messages flowing, from its first claim to its last settlement?"""

from __future__ import annotations

import enum
import math
import time
from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.exceptions import GroupQueueError
from groupqueue.handlers import exhausts_on_first_crash
from groupqueue.worker.dispatch.fetcher import Fetcher
from groupqueue.worker.dispatch.prefetch import PREFETCHED_SECONDS, PrefetchQueue
from groupqueue.worker.dispatch.quarantine import Quarantine
from groupqueue.worker.dispatch.shard_client import Demand, ShardClient
from groupqueue.worker.dispatch.shard_rotation import ShardRotation
from groupqueue.worker.dispatch.wakeup import PAUSE_AFTER_ERROR_SECONDS, WakeupListener
from groupqueue.worker.execution.executor import prepare
from groupqueue.worker.execution.pool import HandlerPool
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.leases import LeaseRenewer
from groupqueue.worker.options import WorkerOptions

FAILURES = ("retry", "dead", "dead_group", "halt")


class Wake(enum.Enum):
    """Wakes the pump so that it sees what has changed, such as that it is to stop."""

    NOW = enum.auto()


Event = InFlight | ShardClient | Wake
"""A lease to be settled, a shard that may have a due group, or another change."""


class Dispatcher:
    """Claims, has handled and settles, until it is told to stop or has nothing left to do."""

    def __init__(
        self,
        clients: Sequence[ShardClient],
        renewer: LeaseRenewer,
        options: WorkerOptions,
        *,
        on_stopping: Callable[[str], None],
        on_claimed: Callable[[int], None],
        on_loop_ended: Callable[[], None],
    ) -> None:
        """`sources` has the first shard of each queue. `on_claimed` is told how many messages may
        still be claimed, if they are counted."""
        self.rounds = {client.config.name: ShardRotation(client) for client in clients}
        self._keeper = renewer
        self._threads = options.concurrency
        self._limits = ProcessLimits(options, on_claimed)
        self._events: SimpleQueue[Event] = SimpleQueue()
        # Where one crash exhausts a message, none may wait beside another: it would be blamed.
        is_prefetching = not any(exhausts_on_first_crash(client.config) for client in clients)
        self._prefetched = (
            PrefetchQueue(self._hand_back, threads=self._threads) if is_prefetching else None
        )
        self._pool = HandlerPool(
            self._threads,
            self._events.put,
            on_loop_ended,
            handle_next=self._handle_next,
        )
        self._suspects = Quarantine(self._pool.start, self._events.put)
        # Where messages are counted, the last ones have to be known before more are claimed.
        overlaps = is_prefetching and options.max_messages is None
        self._turns = Fetcher(
            list(self.rounds.values()),
            demand=self._demand,
            wanted=self._groups_wanted,
            claimed=self._note_claimed,
            begin=self._begin,
            meanwhile=self._collect_handled if overlaps else None,
            on_back=self._events.put,
        )
        self._listeners: dict[ShardClient, WakeupListener] = {}
        self._on_stopping = on_stopping
        self._has_told = False
        self._in_flight = 0
        """How many leases were claimed and have not come back from their handlers."""
        self.stop_reason = ""
        """Why no more messages are claimed; empty while they are."""
        self.moved_at = math.inf
        """When its thread was last seen moving, monotonic."""
        self.processed = 0
        self.failed = 0
        self.refill: Callable[[], bool] = lambda: False
        """Called before a burst ends; says whether it has brought more messages."""

    def stop(self, reason: str) -> None:
        """Claim nothing more; `run` returns when the running handlers are settled.

        May be called from any thread and from a signal handler.
        """
        self.stop_reason = self.stop_reason or reason
        self.wake()

    def wake(self, client: ShardClient | None = None) -> None:
        """Have the pump see what has changed, or look at a shard; from any thread."""
        self._events.put(client or Wake.NOW)

    @property
    def clients(self) -> list[ShardClient]:
        """The shards that are claimed from, of all queues."""
        return [client for queue in self.rounds.values() for client in queue.active]

    @property
    def has_free_thread(self) -> bool:
        """Whether a message could be begun at once."""
        return self._in_flight < self._threads and not self.stop_reason

    def close(self, seconds: float) -> None:
        """Let no turn begin any more; see Turns.close."""
        self._turns.close(seconds)

    def handle(self) -> None:
        """Lend the pump this thread for its handlers until `run` is over."""
        self._pool.serve()

    def run(self) -> None:
        """Pump until stopped and drained; another thread has to call `handle` meanwhile."""
        try:
            self._run()
        finally:
            self._pool.close()

    def _run(self) -> None:
        while True:
            self.moved_at = time.monotonic()
            self._collect()
            for queue in self.rounds.values():
                queue.sync_layout()
            self._check_limits()
            if self.stop_reason and not self._has_told:
                self._has_told = True
                self._on_stopping(self.stop_reason)
                self._suspects.hand_back(0)
            if self.stop_reason and not self._in_flight and not self._unsettled():
                return
            self._suspects.tend(is_alone=self._in_flight == 1 and not self._unsettled())
            if time.monotonic() >= self._turn_due() and self._turns.make():
                continue
            if not self._turns.begin_claimed():
                self._wait()

    def _check_limits(self) -> None:
        if self.stop_reason:
            return
        is_idle = not self._in_flight and not self._unsettled()
        is_drained = self._limits.is_burst and is_idle and self._is_drained()
        if reason := self._limits.reached(is_idle=is_idle, is_drained=is_drained):
            self.stop_reason = reason

    def _is_drained(self) -> bool:
        """Say whether a burst is over; else have the shards asked that may have more."""
        in_doubt = [client for client in self.clients if not client.is_exhausted]
        if not in_doubt and self.refill():
            in_doubt = self.clients
        for client in in_doubt:
            client.is_exhausted, client.next_due = False, 0.0
        return not in_doubt

    # Claiming -----------------------------------------------------------------------------

    def _demand(self) -> Demand:
        """Say what the next turn may claim."""
        return Demand(
            groups=self._groups_wanted(),
            free_threads=max(0, self._threads - self._in_flight),
            messages_left=self._limits.messages_left,
            is_stopping=self._is_stopping,
        )

    def _is_stopping(self) -> bool:
        return bool(self.stop_reason)

    def _groups_wanted(self) -> int:
        if self.stop_reason or not self._suspects.is_clear:
            return 0
        room = self._threads + (self._prefetched.spare if self._prefetched else 0)
        # Half of it at a time: the server is at one half while the handlers are at the other.
        most = max(self._threads, (room + 1) // 2)
        wanted = max(0, min(room - self._in_flight, most, calls.MAX_LEASES_PER_CALL))
        left = self._limits.messages_left
        return wanted if left is None else min(wanted, left)

    def _turn_due(self) -> float:
        """Return when a turn is worth making: while many leases wait for a handler thread, what is
        finished may wait for more, to be settled together."""
        if self._prefetched is None or not self._prefetched.is_long or self.stop_reason:
            return 0.0
        return self._turns.made_at + PREFETCHED_SECONDS

    def _note_claimed(self, leases: int) -> None:
        self._in_flight += leases

    def _begin(self, in_flight: InFlight) -> None:
        """Have a lease handled, or settled at once."""
        self._limits.count(1 + len(in_flight.lease.rest))
        self._keeper.keep(in_flight)
        if time.monotonic() >= in_flight.expires_at:
            # The reply came after the lease's end: another worker may have the group by now.
            in_flight.settlement = Settlement.release(in_flight.lease)
        if in_flight.settlement is not None or not prepare(in_flight):
            if self._prefetched:  # No handler takes any time: more may be claimed at once.
                self._prefetched.ended(self._prefetched.begun())
            self._events.put(in_flight)
        elif in_flight.is_suspect:
            client = self._source_of(in_flight)
            self._suspects.add(in_flight, client, is_alone=self._in_flight == 1)
        elif self._prefetched:
            self._prefetched.add(in_flight)
            self._pool.call_next()
        else:
            self._pool.start(in_flight)

    # Called by other threads ----------------------------------------------------------------

    def _handle_next(self) -> bool:
        """Handle the first prefetched lease, in the handler thread that calls; say if there was
        any."""
        prefetched = self._prefetched
        in_flight = prefetched.take() if prefetched else None
        if prefetched is None or in_flight is None:
            return False
        if not prefetched.is_empty:
            self._pool.call_next()
        if self.stop_reason or in_flight.is_lost or time.monotonic() >= in_flight.expires_at:
            in_flight.settlement = Settlement.release(in_flight.lease)
            self._events.put(in_flight)
        else:
            begun_at = prefetched.begun()
            self._pool.run(in_flight)
            prefetched.ended(begun_at)
        return True

    def _hand_back(self, waiting: Sequence[InFlight]) -> None:
        """Release leases that wait behind slow handlers; called by the prefetch queue's thread."""
        for client in dict.fromkeys(map(self._source_of, waiting)):
            client.hand_back([each for each in waiting if self._source_of(each) is client])
        for in_flight in waiting:
            self._events.put(in_flight)

    # What has happened ----------------------------------------------------------------------

    def _collect(self, timeout: float | None = 0) -> None:
        """Take in everything that has happened, waiting for the first event if asked."""
        try:
            self._take(self._events.get(block=timeout != 0, timeout=timeout or None))
            while True:
                self._take(self._events.get_nowait())
        except Empty:
            return

    def _collect_handled(self) -> None:
        """Take in what handlers finish while the server works on a turn, as its answer is not
        needed before a handler thread has nothing to do.

        Other events wait for the answer, which knows nothing of what was published meanwhile
        and must not make the pump forget that it was told. So does all of a burst, whose
        handlers may have published.
        """
        until = time.monotonic() + PREFETCHED_SECONDS
        others: list[Event] = []
        while (
            self._prefetched
            and not self._prefetched.is_empty
            and (left := until - time.monotonic()) > 0
        ):
            try:
                event = self._events.get(timeout=left)
            except Empty:
                break
            if isinstance(event, InFlight) and not self._limits.is_burst:
                self._take(event)
            else:
                others.append(event)
        for event in others:
            self._events.put(event)

    def _take(self, event: Event) -> None:
        if isinstance(event, ShardClient):
            event.next_due = 0.0
            event.has_wakeup = True
        elif isinstance(event, InFlight):
            self._in_flight -= 1
            if event.is_handed_back:
                self._limits.count(-1 - len(event.lease.rest))
            else:
                self._finish(event)

    def _finish(self, in_flight: InFlight) -> None:
        """Let the next turn settle a lease."""
        self._suspects.ended(in_flight)
        if in_flight.settlement is None:
            # Handling broke off in an unforeseen way; the log says how.
            in_flight.settlement = Settlement.retry(
                in_flight.lease, 1.0, "handling broke off", done=in_flight.done
            )
        settlement = in_flight.settlement
        self.processed += settlement.done
        self.failed += settlement.outcome in FAILURES
        begun = max(1, settlement.done + (settlement.outcome != "ack"))
        self._limits.count(begun - 1 - len(in_flight.lease.rest))
        self._source_of(in_flight).finished.append(in_flight)
        if self._limits.is_burst:
            # Its handler may have published anywhere.
            for queue in self.rounds.values():
                for client in queue.active:
                    client.is_exhausted = False
                if len(queue.active) == 1:  # several are asked when the worker is idle
                    queue.active[0].next_due = 0.0

    def _source_of(self, in_flight: InFlight) -> ShardClient:
        return self.rounds[in_flight.queue.name].clients[in_flight.shard]

    def _unsettled(self) -> bool:
        return any(client.finished for queue in self.rounds.values() for client in queue.clients)

    # Waiting --------------------------------------------------------------------------------

    def _wait(self) -> None:
        """Sleep until something happens; listen for hints where messages may come from."""
        now = time.monotonic()
        if (turn_due := self._turn_due()) > now:
            self._collect(turn_due - now)
            return
        wakes = [] if self._limits.ends_at is None else [self._limits.ends_at]
        clients, has_capacity = self.clients, self._groups_wanted()
        for client in clients:
            if client.is_away:
                continue
            if client.paused_until > now:
                wakes.append(client.paused_until)
            elif has_capacity:
                wakes.append(client.next_due)
                if not client.should_listen(now):
                    continue
                is_only = not self._in_flight and len(clients) == 1
                if is_only and client.transport.breaks_off:
                    self._listen(client, min(wakes) - now)
                    return
                self._listener(client).listen(client.next_due - now)
        self._collect(max(min([now + 1.0, *wakes]) - now, 0.001))

    def _listener(self, client: ShardClient) -> WakeupListener:
        if client not in self._listeners:
            self._listeners[client] = WakeupListener(client, self.wake, self.wake)
            self._listeners[client].start()
        return self._listeners[client]

    def _listen(self, client: ShardClient, seconds: float) -> None:
        """Wait for a hint in this thread, as nothing else but a stop is to be expected: by way of
        another thread it would come later."""
        try:
            has_wakeup = client.wait_for_hint(seconds, goes_on=self._events.empty)
        except GroupQueueError:
            self._collect(PAUSE_AFTER_ERROR_SECONDS)  # the next turn meets the same error
            return
        if has_wakeup:
            self._take(client)


# Process limits ---------------------------------------------------------------------------


class ProcessLimits:
    """--max-messages, --max-seconds and --burst, as one process keeps to them."""

    def __init__(self, options: WorkerOptions, on_counted: Callable[[int], None]) -> None:
        """`on_counted` is told how many messages may still be claimed, whenever that changes."""
        self.messages_left = options.max_messages
        """None for any number."""
        self.ends_at = None
        """When no more is claimed, monotonic; None for never."""
        if options.max_seconds is not None:
            self.ends_at = time.monotonic() + options.max_seconds
        self.is_burst = options.burst
        self._on_counted = on_counted

    def count(self, claimed: int) -> None:
        """Count messages that were claimed; a negative number takes back what was not begun."""
        if self.messages_left is not None:
            self.messages_left -= claimed
            self._on_counted(self.messages_left)

    def reached(self, *, is_idle: bool, is_drained: bool) -> str:
        """Return which limit is reached, empty for none.

        `is_idle`: whether nothing is in flight; `is_drained`: whether a burst has come to its end.
        """
        if self.ends_at is not None and time.monotonic() >= self.ends_at:
            return "max_seconds"
        if self.messages_left == 0 and is_idle:
            return "max_messages"
        return "burst" if is_drained else ""
