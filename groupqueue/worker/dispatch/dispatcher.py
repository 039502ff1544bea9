"""The main loop of a worker process: claim messages, dispatch them and settle the results."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Sequence
from contextvars import Context, copy_context
from functools import partial
from queue import Empty, SimpleQueue

from groupqueue.common.thread_state import activate_startup_state
from groupqueue.core import calls
from groupqueue.exceptions import GroupQueueError
from groupqueue.handlers import exhausts_on_first_crash
from groupqueue.worker.dispatch.batching_windows import WindowSweeper
from groupqueue.worker.dispatch.crash_isolation import Reserve
from groupqueue.worker.dispatch.handler_pool import HandlerPool
from groupqueue.worker.dispatch.planner import Planner
from groupqueue.worker.dispatch.prefetch import Prefetch
from groupqueue.worker.dispatch.shard_client import (
    ERROR_DELAY_SECONDS,
    PendingFetch,
    ShardClient,
    WakeupListener,
)
from groupqueue.worker.dispatch.shard_rotation import Fetcher, ShardRotation
from groupqueue.worker.execution.database_connections import clean_used_connections
from groupqueue.worker.exit_codes import RECYCLING
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import Source
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.process_limits import RecyclingLimits

# How long sending a fetch, or reading its reply, may be postponed while handlers have enough work.
MAX_FETCH_DELAY_SECONDS = 0.01
# How often to check whether queued calls are stuck behind slow handlers.
STALL_CHECK_SECONDS = 0.05
# With at most this many leases, there is too little work to overlap with a fetch.
MAX_LEASES_TO_LEND = 8
# Processes stop for these reasons again and again. If such a stop interrupted the splitting of a
# failed batch, every new process could build the same batch and fail again.
ROUTINE_STOP_REASONS = (RECYCLING, "max_seconds")


class Dispatcher:
    """Claims, dispatches and settles messages until it is stopped or reaches a limit."""

    def __init__(
        self,
        table: LeaseTable,
        clients: Sequence[ShardClient],
        options: WorkerOptions,
        *,
        on_stopping: Callable[[str], None],
        on_claimed: Callable[[int], None],
        on_loop_ended: Callable[[], None],
        on_quarantined: Callable[[int], None] | None = None,
        reserve: Reserve | None = None,
    ) -> None:
        """Initialise the dispatcher with a client for the first shard of each queue.

        If --max-messages is set, `on_claimed` is called with the number of messages that may still
        be claimed. `on_quarantined` is called with the number of messages that have been left to
        the isolation process. Without it, suspects run in this process.
        """
        self.table = table
        self.rotations = {client.config.name: ShardRotation(client) for client in clients}
        self.stop_reason = ""
        """Why the dispatcher stopped claiming. Empty while it is running."""
        self.last_active_at = math.inf
        """The monotonic time of the last loop iteration."""
        self.deadline = time.monotonic() + (options.max_seconds or math.inf)
        """The monotonic time at which the --max-seconds limit is reached."""
        self._is_burst, self._is_isolated = options.burst, options.is_isolated
        self._on_quarantined = None if options.is_isolated else on_quarantined
        self._events: SimpleQueue[ShardClient | None] = SimpleQueue()
        """Shards that may have a due group. None only wakes the dispatcher."""
        # With a crash limit of one, losing the host would also exhaust the prefetched messages.
        is_prefetching = not any(exhausts_on_first_crash(client.config) for client in clients)
        is_prefetching &= not options.is_isolated
        self._prefetch = Prefetch(table, is_enabled=is_prefetching)
        # With --max-messages, each fetch must be counted before the next one starts.
        self._is_pipelined = is_prefetching and options.max_messages is None
        self.pool = HandlerPool(
            table,
            self._prefetch,
            on_finished=self._on_finished,
            on_loop_ended=on_loop_ended,
        )
        self.window_sweeper = WindowSweeper(options)
        self._planner = Planner(
            table,
            use_windows=not options.burst,
            runs_suspects=not self._on_quarantined,
            reserve=reserve,
            watch_window=self.window_sweeper.watch,
        )
        self._fetcher = Fetcher(list(self.rotations.values()), self._events.put)
        self._fetch_lock = threading.Lock()
        self._fetched_at = 0.0
        self._last_fetch: PendingFetch | None = None
        """Delays freeing the settled messages until Redis is running the next fetch."""
        self._role_lock = threading.Lock()
        """Held by the thread that acts as the dispatcher. See `_on_finished`."""
        self._is_lent = False
        self._context = Context()
        self._thread_contexts: dict[int, Context] = {}
        self._error: BaseException | None = None
        self._listeners: dict[ShardClient, WakeupListener] = {}
        self._on_stopping: Callable[[str], None] | None = on_stopping
        self._on_claimed = on_claimed
        self._reported_left = options.max_messages
        self._polled_after = 0
        """The value of `table.charged` when a --burst worker last polled its shards."""
        self._finishes_splits = True
        self._recycling: RecyclingLimits | None = None
        self._refill: Callable[[], bool] | None = None

    def stop(self, reason: str) -> None:
        """Stop claiming. `run` returns once the running handlers' leases are settled.

        Safe to call from any thread or from a signal handler.
        """
        if reason not in ROUTINE_STOP_REASONS:
            self._finishes_splits = False
        self.stop_reason = self.stop_reason or reason
        self.pool.is_stopping = True
        self.wake()

    def wake(self, client: ShardClient | None = None) -> None:
        """Wake the dispatcher. If `client` is given, its shard is polled. Thread-safe."""
        self._events.put(client)

    @property
    def clients(self) -> list[ShardClient]:
        """The clients of the active shards of all queues."""
        return [client for rotation in self.rotations.values() for client in rotation.active]

    @property
    def has_free_thread(self) -> bool:
        """Whether a handler could start immediately."""
        is_claiming = not (self.stop_reason or self._is_isolated)
        return is_claiming and self.table.load < self.table.concurrency

    def close(self, seconds: float) -> None:
        """Prevent further fetches, waiting up to `seconds` for one in progress.

        This blocks the dispatcher permanently, so call it only when the process is about to exit.
        """
        self._fetch_lock.acquire(timeout=seconds)

    def run(
        self, recycling: RecyclingLimits | None = None, refill: Callable[[], bool] | None = None
    ) -> None:
        """Dispatch messages until the dispatcher has been stopped and its leases are settled.

        Another thread must call `pool.serve` in the meantime. `refill` runs before a --burst worker
        exits, and returns True if it added work.
        """
        self._recycling, self._refill = recycling, refill
        self._role_lock.acquire()
        self._context = copy_context()
        try:
            while not (self.stop_reason and not self._on_stopping and not len(self.table)):
                is_busy = self._step()
                clean_used_connections()  # Receivers, codecs and validators run in this thread.
                if not is_busy:
                    self._wait()
                    clean_used_connections()
        finally:
            self.last_active_at = math.inf  # A recycled process may keep running for a while.
            self.pool.close()

    def _step(self) -> bool:
        """Do everything that is due. Return False if the next step has to wait for an event."""
        now = self.last_active_at = time.monotonic()
        self._collect()
        for rotation in self.rotations.values():
            rotation.sync_layout()
        if not self.stop_reason:
            self._check_limits(now)
        self._update_plan(now)
        if now >= self._next_fetch_at() and self._fetch_due():
            return True
        return self._plan() or bool(self.stop_reason and not len(self.table))

    # Stopping -------------------------------------------------------------------------------

    def _check_limits(self, now: float) -> None:
        is_idle = not len(self.table)
        if now >= self.deadline:
            self.stop("max_seconds")
        elif is_idle and self.table.messages_left == 0:
            self.stop("max_messages")
        elif self._is_burst and self._is_drained(is_idle=is_idle):
            self.stop("quarantine empty" if self._is_isolated else "burst")
        elif self._recycling:
            self._recycling.check()

    def _is_drained(self, *, is_idle: bool) -> bool:
        """Return whether a --burst worker has run out of work and can exit.

        If it can't exit yet, schedule an immediate poll of the shards that may have more messages.
        """
        if self._polled_after != (charged := self.table.charged):
            self._polled_after = charged  # A handler may have published to any queue or shard.
            for rotation in self.rotations.values():
                for client in rotation.active:
                    client.is_drained = False
                if len(rotation.active) == 1:  # Multiple shards are polled once the worker is idle.
                    rotation.active[0].next_due = 0.0
        if not is_idle:
            return False
        pending = [client for client in self.clients if not client.is_drained]
        if not pending and self._refill and self._refill():
            pending = self.clients
        for client in pending:
            client.is_drained, client.next_due = False, 0.0
        return not pending

    # Planning -------------------------------------------------------------------------------

    def _plan(self) -> bool:
        """Plan the leases from the last fetch and start their calls. Return whether it had any."""
        if not (source := self.table.claimed_from):
            return False
        leases, client = self.table.claimed, self._get_client(source)
        if client.run(self._planner.plan(client.extender)):
            self.wake(client)  # The due times and rate limits of the last fetch are outdated.
        for owned in leases:
            if owned.settlement and not owned.started:
                self._prefetch.record_duration(0.0)  # It took as long as an instant handler.
        self._start_ready()
        return True

    def _update_plan(self, now: float) -> None:
        """Start the calls that were waiting, and give back those that can't start."""
        table, planner = self.table, self._planner
        if planner.batcher.queue:
            self._gather()
        if planner.update(now):
            self._fetch_due()  # This only settles, because a batch is waiting.
        if self.stop_reason:
            if self._on_stopping:
                on_stopping, self._on_stopping = self._on_stopping, None
                on_stopping(self.stop_reason)
            planner.give_back(keep_splits=self._finishes_splits)
        if table.queued and (self.stop_reason or self._prefetch.is_stalled):
            table.give_back_queued(keep_splits=self._finishes_splits)
        self._start_ready()

    def _start_ready(self) -> None:
        self._report_claims()
        spare = self._prefetch.spare if self._planner.batcher.waiting else 0
        if ready := self._planner.take_ready(spare):
            self.pool.start(ready)

    def _report_claims(self) -> None:
        if self._reported_left is not None and self._reported_left != self.table.messages_left:
            self._reported_left = self.table.messages_left or 0
            self._on_claimed(self._reported_left)

    def _gather(self) -> None:
        """Claim due groups until the current cross-group batch is full."""
        table, batcher = self.table, self._planner.batcher
        while not self.stop_reason:
            # Claim again before decoding the last fetch, if its size is already known.
            if groups := table.clamp(batcher.next_claim(table.claimed)):
                if not self._claim_more(self.rotations[batcher.queue], groups):
                    break
            elif not self._plan():
                break
        self._plan()
        batcher.stop_gathering()

    def _claim_more(self, rotation: ShardRotation, groups: int) -> bool:
        """Claim leases from one of a queue's shards. Return whether any shard had work."""
        room = self.table.clamp(self._planner.batcher.room - self.table.unplanned)
        for client in sorted(rotation.active, key=lambda client: client.requested_at):
            now = time.monotonic()
            if client.next_due <= now and client.is_ready(now):
                claimed = self._fetch(client, lambda: (groups, groups, room))
                if client.is_unavailable:
                    self._fetcher.recover(rotation, client, now)
                if claimed:
                    return True
        return False

    # Fetching -------------------------------------------------------------------------------

    def _fetch_due(self) -> bool:
        """Fetch from each shard that has pending work. Return whether any fetch was made."""
        has_fetched = has_claimed = False
        for client, may_claim in self._fetcher.iterate_due(self._groups_to_claim):
            has_fetched = True
            has_claimed |= self._fetch(client, partial(self._get_limits, may_claim=may_claim))
        if has_claimed:
            self._fetcher.rotate()
        return has_fetched

    def _fetch(
        self, client: ShardClient, get_limits: Callable[[], tuple[int, int, int | None]]
    ) -> bool:
        """Settle and claim on one shard. Return whether anything was claimed.

        While Redis runs the call, the leases from the previous fetch are planned and handled.
        """
        table = self.table
        if table.claimed_from is not client.source:
            self._plan()  # The next server may be slow to respond.
        with self._fetch_lock:
            fetch = self._last_fetch = client.start_fetch(*get_limits())
            if self._is_pipelined:
                self._plan()
                self._prefetch.wait_until_at_most(0, MAX_FETCH_DELAY_SECONDS)
            client.finish_fetch(fetch)
        self._fetched_at = time.monotonic()
        if self._on_quarantined and (count := self._planner.quarantine.take_confirmed()):
            self._on_quarantined(count)
        self._report_claims()
        return bool(table.unplanned) if self._is_pipelined else self._plan()

    def _get_limits(self, *, may_claim: bool = True) -> tuple[int, int, int | None]:
        table = self.table
        groups = self._groups_to_claim() if may_claim else 0
        return groups, max(0, table.concurrency - table.load), table.messages_left

    def _groups_to_claim(self) -> int:
        if self.stop_reason or not self._planner.may_claim:
            return 0
        # A suspect must be settled first, or the next one's crash would leave evidence against it.
        if self._is_isolated and any(c.source.finished for c in self.clients if c.is_connected):
            return 0
        table = self.table
        capacity = table.concurrency + self._prefetch.spare
        if self._recycling:
            capacity = self._recycling.limit_capacity(capacity)
        # Claim half the capacity at a time, so that one half is fetched while the other is handled.
        limit = max(table.concurrency, (capacity + 1) // 2)
        return table.clamp(min(capacity - table.load, limit, calls.worker.MAX_LEASES_PER_CALL))

    def _next_fetch_at(self) -> float:
        """Return the time of the next fetch.

        The fetch is delayed while many calls are queued, so that it can settle more at once.
        """
        queued = len(self.table.queued)
        if not queued or not self._prefetch.is_enabled or queued <= self._prefetch.spare // 2:
            return 0.0
        return self._fetched_at + MAX_FETCH_DELAY_SECONDS

    def _get_client(self, source: Source) -> ShardClient:
        return self.rotations[source.queue.name].clients[source.shard]

    # Waiting --------------------------------------------------------------------------------

    def _collect(self, timeout: float = 0) -> None:
        """Process all pending events, waiting up to `timeout` seconds for the first.

        This never runs during a fetch. Its reply doesn't reflect messages published meanwhile, so
        it would cancel the effect of a wake-up signal.
        """
        try:
            while timeout or not self._events.empty():
                if client := self._events.get(timeout=timeout or None):
                    client.next_due, client.has_wakeup = 0.0, True
                timeout = 0
        except Empty:
            return

    def _wait(self) -> None:
        """Block until the next event, listening for wake-up signals if there is spare capacity."""
        now, table = time.monotonic(), self.table
        if (fetch_at := self._next_fetch_at()) > now:
            self._prefetch.wait_until_at_most(self._prefetch.spare // 2, fetch_at - now)
            return
        deadlines = [now + (STALL_CHECK_SECONDS if table.queued else 1.0)]
        stop_at = math.inf if self.stop_reason else self.deadline
        clients, has_capacity = self.clients, self._groups_to_claim()
        for client in clients:
            if client.is_unavailable:
                continue
            if client.paused_until > now:
                deadlines.append(client.paused_until)
            elif client.source.finished or client.has_wakeup:
                return
            elif has_capacity:
                deadlines.append(client.next_due)
                if not client.should_listen(now):
                    continue
                if not len(table) and len(clients) == 1 and client.transport.breaks_off:
                    self._listen(client, min(client.next_due, stop_at) - now)
                    return
                self._get_listener(client).listen(client.next_due - now)
        seconds = max(min(stop_at, *deadlines) - now, 0.001)
        if (
            0 < len(table) <= MAX_LEASES_TO_LEND
            and self._is_pipelined
            and self._prefetch.is_cycling
        ):
            self._lend(min(seconds, MAX_FETCH_DELAY_SECONDS))
        else:
            self._collect(seconds)

    def _lend(self, seconds: float) -> None:
        """Wait for an event while handler threads may fetch for themselves."""
        self._is_lent = True
        self._role_lock.release()
        with contextlib.suppress(Empty):
            self._events.put(self._events.get(timeout=seconds))
        self._is_lent = False
        self._role_lock.acquire()
        if self._error:
            raise self._error

    def _on_finished(self, source: Source | None) -> None:
        """Have a finished lease settled. Called by the pool, with its source if it may block.

        A busy group needs a fetch for every message, and waking the dispatcher for it costs more
        than the fetch. The thread that ran the last call therefore fetches if it can.
        """
        table = self.table
        if source and self._is_lent:
            if table.queued:
                return
            if not table.running and self._role_lock.acquire(blocking=False):
                try:
                    context = self._get_thread_context()
                    if context.run(self._fetch_in_handler_thread, self._get_client(source)):
                        return
                except BaseException as error:
                    self._error = error
                finally:
                    self._role_lock.release()
        if self._events.empty():
            self._events.put(None)

    def _get_thread_context(self) -> Context:
        """Return this thread's copy of the dispatcher's context, in which payloads are decoded."""
        if (context := self._thread_contexts.get(thread := threading.get_ident())) is None:
            context = self._thread_contexts[thread] = self._context.copy()
            context.run(activate_startup_state)
        return context

    def _fetch_in_handler_thread(self, client: ShardClient) -> bool:
        """Fetch and queue the next calls. Return whether the dispatcher can keep waiting."""
        now, rotation = time.monotonic(), self.rotations[client.config.name]
        if client.shard < len(rotation.active) and client.is_ready(now):
            self._fetch(client, self._get_limits)
            self._plan()
            clean_used_connections()
            if client.is_unavailable:
                self._fetcher.recover(rotation, client, now)
        return bool(self.table.queued) and not client.has_backlog

    def _get_listener(self, client: ShardClient) -> WakeupListener:
        if client not in self._listeners:
            self._listeners[client] = WakeupListener(client, self.wake)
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
            client.next_due, client.has_wakeup = 0.0, True
