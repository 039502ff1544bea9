"""The main loop of a worker process: claim messages, dispatch them and settle the results."""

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
from groupqueue.worker.cross_group_batch import CrossGroupBatch
from groupqueue.worker.dispatch.crash_isolation import Quarantine
from groupqueue.worker.dispatch.cross_group_batching import CrossGroupBatcher
from groupqueue.worker.dispatch.fetcher import Fetcher
from groupqueue.worker.dispatch.handler_pool import HandlerPool
from groupqueue.worker.dispatch.prefetch import PrefetchQueue
from groupqueue.worker.dispatch.shard_client import FetchLimits, ShardClient
from groupqueue.worker.dispatch.shard_rotation import ShardRotation
from groupqueue.worker.dispatch.wakeup import ERROR_DELAY_SECONDS, WakeupListener
from groupqueue.worker.execution.executor import prepare
from groupqueue.worker.exit_codes import RECYCLING
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.lease_renewal import LeaseRenewer
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.recycling import RecyclingLimits

# How long sending a fetch, or reading its reply, may be postponed while handlers have enough work.
MAX_FETCH_DELAY_SECONDS = 0.01
FAILURE_OUTCOMES = ("retry", "dead", "dead_group", "halt")
# Processes stop for these reasons again and again. If such a stop interrupted the splitting of a
# failed batch, every new process could build the same batch and fail again.
ROUTINE_STOP_REASONS = (RECYCLING, "max_seconds")


class WakeupEvent(enum.Enum):
    """An event that makes the dispatcher recheck its state, for example after a stop request."""

    NOW = enum.auto()


Event = InFlight | ShardClient | WakeupEvent
"""A lease to settle, a shard that may have a due group, or a state change."""


class Dispatcher:
    """Claims, dispatches and settles messages until it is stopped or reaches a limit."""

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
        """Initialise the dispatcher with a client for the first shard of each queue.

        If --max-messages is set, `on_claimed` is called with the number of messages that may still
        be claimed.
        """
        self.rotations = {client.config.name: ShardRotation(client) for client in clients}
        self._renewer = renewer
        self._threads = options.concurrency
        self._limits = ProcessLimits(options, on_claimed)
        self._events: SimpleQueue[Event] = SimpleQueue()
        # Don't prefetch if the crash limit is one, because a crash also counts against prefetched
        # messages.
        is_prefetching = not any(exhausts_on_first_crash(client.config) for client in clients)
        waiting = PrefetchQueue(self._release, slots=self._threads)
        self._prefetched = waiting if is_prefetching else None
        self._pool = HandlerPool(
            waiting,
            is_stopping=self._is_stopping,
            on_done=self._events.put,
            on_loop_ended=on_loop_ended,
        )
        self._quarantine = Quarantine(self._pool.start, self._events.put)
        # With --max-messages, each fetch must be counted before the next one starts.
        is_pipelined = is_prefetching and options.max_messages is None
        self._fetcher = Fetcher(
            list(self.rotations.values()),
            demand=self._demand,
            wanted=self._groups_wanted,
            on_claimed=self._record_claimed,
            dispatch=self._dispatch,
            on_dispatched=self._start_deferred,
            while_waiting=self._collect_handled if is_pipelined else None,
            on_recovered=self._events.put,
        )
        self._batcher = CrossGroupBatcher()
        self._deferred: list[InFlight] = []
        """The current fetch's first deferred lease and all later leases, in claim order."""
        self._listeners: dict[ShardClient, WakeupListener] = {}
        self._on_stopping = on_stopping
        self._has_reported_stop = False
        self._finishes_splits = True
        self._in_flight = 0
        """The number of claimed leases that handlers haven't finished."""
        self.stop_reason = ""
        """Why the dispatcher stopped claiming. Empty while it is running."""
        self.last_active_at = math.inf
        """The monotonic time of the last loop iteration."""
        self.processed = 0
        self.failed = 0
        self.recycling: RecyclingLimits | None = None
        self.refill: Callable[[], bool] = lambda: False
        """A callback that runs before a burst worker exits and returns True if it added work."""

    def stop(self, reason: str) -> None:
        """Stop claiming. `run` returns once the running handlers' leases are settled.

        Safe to call from any thread or from a signal handler.
        """
        if reason not in ROUTINE_STOP_REASONS:
            self._finishes_splits = False
        self.stop_reason = self.stop_reason or reason
        self.wake()

    def wake(self, client: ShardClient | None = None) -> None:
        """Wake the dispatcher. If `client` is given, its shard is polled. Thread-safe."""
        self._events.put(client or WakeupEvent.NOW)

    @property
    def clients(self) -> list[ShardClient]:
        """The clients of the active shards of all queues."""
        return [client for rotation in self.rotations.values() for client in rotation.active]

    @property
    def deadline(self) -> float | None:
        """The monotonic time at which the --max-seconds limit is reached, or None if unlimited."""
        return self._limits.deadline

    @property
    def has_free_thread(self) -> bool:
        """Whether a handler could start immediately."""
        return self._slots_used < self._threads and not self.stop_reason

    @property
    def _slots_used(self) -> int:
        """The number of handler calls that are running or prefetched."""
        return self._in_flight - self._batcher.slotless

    def close(self, seconds: float) -> None:
        """Prevent further fetches. See `Fetcher.close`."""
        self._fetcher.close(seconds)

    def handle(self) -> None:
        """Run message handlers in the calling thread until the dispatcher's `run` returns."""
        self._pool.serve()

    def run(self) -> None:
        """Dispatch messages until the dispatcher has been stopped and its leases are settled.

        Another thread must call `handle` in the meantime.
        """
        try:
            self._run()
        finally:
            self.last_active_at = math.inf  # A recycled process may keep running for a while.
            self._pool.close()

    def _run(self) -> None:
        while True:
            self.last_active_at = time.monotonic()
            self._collect()
            for rotation in self.rotations.values():
                rotation.sync_layout()
            self._check_limits()
            if self.stop_reason and not self._has_reported_stop:
                self._has_reported_stop = True
                self._on_stopping(self.stop_reason)
                self._quarantine.release(0)
            if self._batcher.waiting:
                self._gather()
                self._start_waiting()
            if self.stop_reason and not self._in_flight and not self._has_unsettled():
                return
            self._quarantine.step(is_alone=self._in_flight == 1 and not self._has_unsettled())
            if time.monotonic() >= self._next_fetch_at() and self._fetcher.fetch():
                continue
            if not self._fetcher.dispatch_claimed():
                self._wait()

    def _check_limits(self) -> None:
        if self.stop_reason:
            return
        is_idle = not self._in_flight and not self._has_unsettled()
        is_drained = self._limits.is_burst and is_idle and self._is_drained()
        if reason := self._limits.reached(is_idle=is_idle, is_drained=is_drained):
            self.stop_reason = reason
        elif self.recycling:
            self.recycling.check()

    def _is_drained(self) -> bool:
        """Return whether a --burst worker has run out of work and can exit.

        If it can't exit yet, schedule an immediate poll of the shards that may have more messages.
        """
        pending = [client for client in self.clients if not client.is_drained]
        if not pending and self.refill():
            pending = self.clients
        for client in pending:
            client.is_drained, client.next_due = False, 0.0
        return not pending

    # Claiming -----------------------------------------------------------------------------

    def _demand(self) -> FetchLimits:
        """Return the limits for the next fetch."""
        return FetchLimits(
            groups=self._groups_wanted(),
            free_threads=max(0, self._threads - self._slots_used),
            messages_left=self._limits.messages_left,
            is_stopping=self._is_stopping,
        )

    def _is_stopping(self) -> bool:
        return bool(self.stop_reason)

    def _groups_wanted(self) -> int:
        if self.stop_reason or self._batcher.waiting or not self._quarantine.is_empty:
            return 0
        capacity = self._threads + (self._prefetched.spare if self._prefetched else 0)
        if self.recycling:
            capacity = self.recycling.limit_capacity(capacity)
        # Claim half the capacity at a time, so that one half is fetched while the other is handled.
        limit = max(self._threads, (capacity + 1) // 2)
        wanted = max(0, min(capacity - self._slots_used, limit, calls.MAX_LEASES_PER_CALL))
        return self._limits.clamp(wanted)

    def _next_fetch_at(self) -> float:
        """Return the time of the next fetch.

        The fetch is delayed while many prefetched leases are waiting, so that it can send more
        settlements at once.
        """
        if self._prefetched is None or not self._prefetched.is_backlogged or self.stop_reason:
            return 0.0
        return self._fetcher.fetched_at + MAX_FETCH_DELAY_SECONDS

    def _record_claimed(self, leases: int) -> None:
        self._in_flight += leases

    def _dispatch(self, in_flight: InFlight) -> None:
        """Decode a lease and start its handler, unless another call to Redis is needed first."""
        self._limits.count(1 + len(in_flight.lease.rest))
        self._renewer.track(in_flight)
        if time.monotonic() >= in_flight.expires_at:
            # The reply arrived after the lease expired, so another worker may hold the group.
            in_flight.settlement = Settlement.release(in_flight.lease)
        elif prepare(in_flight) and (in_flight.is_deferred or self._deferred):
            self._deferred.append(in_flight)
            return
        self._start(in_flight)

    def _start_deferred(self, client: ShardClient, claimed: int) -> None:
        """Start the leases that were deferred, after filling their batches in one round trip."""
        deferred, self._deferred = self._deferred, []
        if deferred:
            self._coalesce_or_park(client, deferred)
        batches = [item for item in deferred if item.batch_size > 1 and item.settlement is None]
        if batches:
            self._extend(client, batches)
        client.extender.record_fetch(claimed, batches)
        for in_flight in deferred:
            if time.monotonic() >= in_flight.expires_at:
                in_flight.settlement = Settlement.release(in_flight.lease)
            self._start(in_flight)

    def _coalesce_or_park(self, client: ShardClient, deferred: list[InFlight]) -> None:
        items = [
            item
            for item in deferred
            if item.is_deferred and (handler := item.handler)
            if handler.coalesce or handler.window_ms
        ]
        if not items:
            return
        leased = sum(len(item.lease.rest) for item in items)
        client.coalesce_or_park(items, use_windows=not self._limits.is_burst)
        returned = leased - sum(len(item.lease.rest) for item in items)
        self._limits.count(-returned)
        if returned or any(item.is_released for item in items):
            self.wake(client)  # The due times and rate limits of the last fetch are outdated.

    def _extend(self, client: ShardClient, batches: list[InFlight]) -> None:
        batcher, limits = self._batcher, self._limits
        if batcher.queue == client.config.name and batcher.room > 0:
            # These leases share the remaining capacity of the cross-group batch.
            joining = [in_flight for in_flight in batches if in_flight.is_mixable]
            batches = [in_flight for in_flight in batches if not in_flight.is_mixable]
            room = limits.clamp(batcher.room - sum(len(item.deliveries) for item in joining))
            limits.count(client.extender.extend(joining, room, batcher.remaining_bytes))
        limits.count(client.extender.extend(batches, limits.messages_left))

    def _start(self, in_flight: InFlight) -> None:
        """Pass a lease to a handler, or settle it immediately if it can't be handled."""
        if in_flight.settlement is not None:
            if self._prefetched:  # Count it as an instant handler so that more is prefetched.
                self._prefetched.record_duration(0.0)
            self._events.put(in_flight)
        elif in_flight.is_suspect:
            client = self._get_client(in_flight)
            self._quarantine.add(in_flight, client, is_alone=self._in_flight == 1)
        elif in_flight.is_mixable or self._batcher.waiting:
            self._batcher.add(in_flight)
        else:
            self._pool.start(in_flight)

    # Batches across groups ------------------------------------------------------------------

    def _gather(self) -> None:
        """Claim due groups until the current cross-group batch is full."""
        batcher, fetcher = self._batcher, self._fetcher
        while not self.stop_reason and self._quarantine.is_empty:
            # Claim again before decoding the last fetch, if its size is already known.
            pending, pending_bytes = fetcher.pending_count, fetcher.measure_pending()
            if groups := self._limits.clamp(batcher.next_claim(pending, pending_bytes)):
                room = self._limits.clamp(batcher.room - pending)
                demand = FetchLimits(groups, groups, room, self._is_stopping)
                if not fetcher.claim_more(self.rotations[batcher.queue], demand):
                    break
            elif not fetcher.dispatch_claimed():
                break
        fetcher.dispatch_claimed()
        batcher.stop_gathering()

    def _start_waiting(self) -> None:
        """Start the waiting handler calls, and release the leases that have waited too long."""
        batcher = self._batcher
        if self.stop_reason:
            self._release(batcher.take_all(keep_splits=self._finishes_splits), to_front=True)
        else:
            self._release(batcher.take_overdue(time.monotonic()), to_front=True)
        # A waiting quarantined message occupies a slot but not a thread.
        threads = self._threads + self._quarantine.is_waiting
        spare = self._prefetched.spare if self._prefetched else 0
        while batcher.waiting:
            # A lease that is prefetched behind a slow batch would go to the back of the queue.
            may_prefetch = not (batcher.running or batcher.is_next_mixable)
            if self._slots_used >= threads + (spare if may_prefetch else 0):
                return
            self._pool.start(batcher.take())

    # Called by other threads ----------------------------------------------------------------

    def _release(self, waiting: Sequence[InFlight], *, to_front: bool = False) -> None:
        """Release leases that are stuck behind slow handlers.

        This is called from both the dispatcher thread and the prefetch thread.
        """
        by_client: dict[ShardClient, list[InFlight]] = {}
        for in_flight in waiting:
            for item in (
                in_flight.members if isinstance(in_flight, CrossGroupBatch) else (in_flight,)
            ):
                by_client.setdefault(self._get_client(item), []).append(item)
        for client, leases in by_client.items():
            for chunk in calls.chunked(leases, calls.MAX_LEASES_PER_CALL):
                client.release(chunk, to_front=to_front)
        for in_flight in waiting:
            self._events.put(in_flight)

    # Event processing ---------------------------------------------------------------------

    def _collect(self, timeout: float | None = 0) -> None:
        """Process all pending events, waiting up to `timeout` seconds for the first."""
        try:
            self._process_event(self._events.get(block=timeout != 0, timeout=timeout or None))
            while True:
                self._process_event(self._events.get_nowait())
        except Empty:
            return

    def _collect_handled(self) -> None:
        """Collect finished leases while a fetch is in progress, until a thread becomes idle.

        Other events are deferred until the fetch's reply has been processed. The reply doesn't
        reflect messages published during the fetch, so it would cancel the effect of a wake-up
        signal that was processed before it.

        In burst mode, finished leases are deferred too, because their handlers may have published
        messages.
        """
        if self._prefetched is None or self._prefetched.is_empty:
            return
        self._prefetched.wait_until_at_most(0, MAX_FETCH_DELAY_SECONDS)
        for _ in range(self._events.qsize()):
            event = self._events.get_nowait()
            if isinstance(event, InFlight) and not self._limits.is_burst:
                self._process_event(event)
            else:
                self._events.put(event)

    def _process_event(self, event: Event) -> None:
        if isinstance(event, ShardClient):
            event.next_due = 0.0
            event.has_wakeup = True
        elif isinstance(event, CrossGroupBatch):
            for member in self._batcher.finish(event):
                self._process_event(member)
        elif isinstance(event, InFlight):
            self._in_flight -= 1
            if event.is_released:
                self._limits.count(-1 - len(event.lease.rest))
            else:
                self._finish(event)

    def _finish(self, in_flight: InFlight) -> None:
        """Queue a lease to be settled by the next fetch."""
        self._quarantine.record_end(in_flight)
        if in_flight.settlement is None:
            # Handling was aborted by an unexpected error, which has been logged.
            in_flight.settlement = Settlement.retry(
                in_flight.lease,
                1.0,
                "internal error while handling the message",
                done=in_flight.done,
            )
        settlement = in_flight.settlement
        self.processed += settlement.done
        self.failed += settlement.outcome in FAILURE_OUTCOMES
        started = max(1, settlement.done + (settlement.outcome != "ack"))
        self._limits.count(started - 1 - len(in_flight.lease.rest))
        if self.recycling and (settlement.done or in_flight.error is not None):
            self.recycling.messages += started
        self._get_client(in_flight).finished.append(in_flight)
        if self._limits.is_burst:
            # The handler may have published to any queue or shard.
            for rotation in self.rotations.values():
                for client in rotation.active:
                    client.is_drained = False
                if len(rotation.active) == 1:  # Multiple shards are polled once the worker is idle.
                    rotation.active[0].next_due = 0.0

    def _get_client(self, in_flight: InFlight) -> ShardClient:
        return self.rotations[in_flight.queue.name].clients[in_flight.shard]

    def _has_unsettled(self) -> bool:
        return any(
            client.finished for rotation in self.rotations.values() for client in rotation.clients
        )

    # Waiting --------------------------------------------------------------------------------

    def _wait(self) -> None:
        """Block until the next event, listening for wake-up signals if there is spare capacity."""
        now = time.monotonic()
        if self._prefetched and (fetch_at := self._next_fetch_at()) > now:
            self._prefetched.wait_until_at_most(self._prefetched.backlog_limit, fetch_at - now)
            return
        deadlines = [] if self._limits.deadline is None else [self._limits.deadline]
        clients, has_capacity = self.clients, self._groups_wanted()
        for client in clients:
            if client.is_unavailable:
                continue
            if client.paused_until > now:
                deadlines.append(client.paused_until)
            elif has_capacity:
                deadlines.append(client.next_due)
                if not client.should_listen(now):
                    continue
                is_only_event_source = not self._in_flight and len(clients) == 1
                if is_only_event_source and client.transport.breaks_off:
                    self._listen(client, min(deadlines) - now)
                    return
                self._get_listener(client).listen(client.next_due - now)
        self._collect(max(min([now + 1.0, *deadlines]) - now, 0.001))

    def _get_listener(self, client: ShardClient) -> WakeupListener:
        if client not in self._listeners:
            self._listeners[client] = WakeupListener(client, self.wake, self.wake)
            self._listeners[client].start()
        return self._listeners[client]

    def _listen(self, client: ShardClient, seconds: float) -> None:
        """Wait for a wake-up signal in this thread, which is faster than using a listener thread.

        This is only used when a wake-up signal and a stop request are the only possible events.
        """
        try:
            has_wakeup = client.wait_for_wakeup(seconds, should_continue=self._events.empty)
        except GroupQueueError:
            self._collect(ERROR_DELAY_SECONDS)  # The next fetch reports the error.
            return
        if has_wakeup:
            self._process_event(client)


# Process limits ---------------------------------------------------------------------------


class ProcessLimits:
    """Enforces --max-messages, --max-seconds and --burst for one process."""

    def __init__(self, options: WorkerOptions, on_counted: Callable[[int], None]) -> None:
        """Initialise the limits. `on_counted` is called with each new value of `messages_left`."""
        self.messages_left = options.max_messages
        """The number of messages that may still be claimed, or None if unlimited."""
        self.deadline = None
        """The monotonic time at which to stop claiming, or None if unlimited."""
        if options.max_seconds is not None:
            self.deadline = time.monotonic() + options.max_seconds
        self.is_burst = options.burst
        self._on_counted = on_counted

    def count(self, claimed: int) -> None:
        """Count claimed messages towards --max-messages.

        Pass a negative number to subtract messages that were claimed but never started.
        """
        if self.messages_left is not None:
            self.messages_left -= claimed
            self._on_counted(self.messages_left)

    def clamp(self, messages: int) -> int:
        """Cap a message count at the number of messages that may still be claimed."""
        return messages if self.messages_left is None else min(messages, self.messages_left)

    def reached(self, *, is_idle: bool, is_drained: bool) -> str:
        """Return the name of the limit that has been reached, or an empty string.

        `is_idle` means that nothing is in flight, and `is_drained` means that a --burst worker has
        no work left.
        """
        if self.deadline is not None and time.monotonic() >= self.deadline:
            return "max_seconds"
        if self.messages_left == 0 and is_idle:
            return "max_messages"
        return "burst" if is_drained else ""
