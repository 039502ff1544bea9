"""The main loop of a worker process: claim messages, dispatch them and settle the results.

A fetch settles a shard's finished leases and claims new leases, in one round trip. The planner
turns the new leases into calls, and the handler pool runs the calls. Fetches are normally
pipelined: the leases from one fetch are planned while Redis runs the next fetch.

A shard is *polled* by a fetch at its client's `next_due` time, or sooner after a *wake-up signal*,
with which Redis tells one waiting worker that there is work. To *give back* a lease is to release
it before its handler has run.

Threads and locks:

- Only the thread that holds `_role_lock` may fetch, plan or process events, so the planner and the
  shard clients need no locks of their own. That is the dispatcher thread, which calls `run`.
- The exception is `_lend`, in which the dispatcher thread releases `_role_lock` while it waits. A
  handler thread may then take the lock in `_on_finished`, to make one fetch.
- Handler threads and the event loop take calls from the `LeaseTable` and leave their results there.
  The table has its own lock.
- Any thread may call `wake` and `stop`, which add an event to `_events`.
- `_fetch_lock` is held from sending a fetch until its reply is in the table. Its only purpose is to
  let a forced exit wait for that reply; see `close`.

Locks are taken in this order: `_role_lock`, `_fetch_lock`, the table's lock.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Sequence
from contextvars import Context, copy_context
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
    POLL_NOW,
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
# The bounds of a wait for an event.
MIN_WAIT_SECONDS = 0.001
MAX_WAIT_SECONDS = 1.0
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
        """Initialise the dispatcher.

        Args:
            table: Holds the process's leases and calls.
            clients: A client for the first shard of each queue.
            options: The worker's options.
            on_stopping: Called once, with the reason, when the dispatcher has stopped claiming.
            on_claimed: With --max-messages, called with the number of messages left to claim.
            on_loop_ended: Called if the event loop stops unexpectedly.
            on_quarantined: Called with the number of messages that have been left to the isolation
                process. If None, messages that are suspected of crashes run in this process.
            reserve: In the isolation process, reserves the whole worker for a suspect.
        """
        self.table = table
        self.rotations = {client.config.name: ShardRotation(client) for client in clients}
        self.last_active_at = math.inf
        """The monotonic time of the last loop iteration, or infinity if the loop isn't running."""
        self._is_burst = options.burst
        self._is_isolated = options.is_isolated
        self._on_stopping = on_stopping
        self._on_claimed = on_claimed
        self._on_quarantined = None if options.is_isolated else on_quarantined
        self._events: SimpleQueue[ShardClient | None] = SimpleQueue()
        """Shards that may have a due group. None only wakes the dispatcher."""
        self._listeners: dict[ShardClient, WakeupListener] = {}

        # Fetching. With a crash limit of one, losing the host would exhaust prefetched messages.
        has_limit_of_one = any(exhausts_on_first_crash(client.config) for client in clients)
        is_prefetching = not has_limit_of_one and not options.is_isolated
        self._prefetch = Prefetch(table, is_enabled=is_prefetching)
        # With --max-messages, each fetch must be counted before the next one starts.
        self._is_pipelined = is_prefetching and options.max_messages is None
        self._fetcher = Fetcher(list(self.rotations.values()), self._events.put)
        self._fetch_lock = threading.Lock()
        self._fetched_at = 0.0
        self._last_fetch: PendingFetch | None = None
        """Never read. It delays freeing the settled messages until Redis runs the next fetch."""

        # Planning and running calls.
        self.pool = HandlerPool(
            table, self._prefetch, on_finished=self._on_finished, on_loop_ended=on_loop_ended
        )
        self._retry_share = self.pool.retry_share
        self._retry_share.start_resting(options)
        self.window_sweeper = WindowSweeper(options)
        self._planner = Planner(
            table,
            use_windows=not options.burst,
            runs_suspects=not self._on_quarantined,
            reserve=reserve,
            watch_window=self.window_sweeper.watch,
        )

        # Lending the dispatcher's role to handler threads.
        self._role_lock = threading.Lock()
        """Held by the thread that acts as the dispatcher."""
        self._is_lent = False
        """Whether the dispatcher thread is waiting in `_lend`."""
        self._context = Context()
        """The dispatcher thread's context variables, which `run` captures."""
        self._thread_contexts: dict[int, Context] = {}
        self._borrower_error: BaseException | None = None
        """An exception from a handler thread's fetch, for the dispatcher thread to raise."""

        # Stopping.
        self.stop_reason = ""
        """Why the dispatcher stopped claiming. Empty while it is running."""
        self.deadline = time.monotonic() + (options.max_seconds or math.inf)
        """The monotonic time at which the --max-seconds limit is reached."""
        self._has_reported_stop = False
        self._finishes_splits = True
        """Whether the parts of a failed batch still run. See ROUTINE_STOP_REASONS."""
        self._reported_left = options.max_messages
        """The value of `table.messages_left` that was last passed to `on_claimed`."""
        self._charged_at_last_poll = 0
        """The value of `table.charged` when a --burst worker last polled its shards."""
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
        self._recycling = recycling
        self._refill = refill
        self._role_lock.acquire()  # Only `_lend` releases it.
        self._context = copy_context()
        try:
            while not self._has_reported_stop or len(self.table):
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
        if self._retry_share.is_active:
            self._schedule_turn(now)
        if now >= self._next_fetch_at():
            has_fetched = self._fetch_due()
            if has_fetched:
                return True
        has_planned = self._plan()
        if has_planned:
            return True
        # After a stop, there is nothing to wait for once the last lease has been settled.
        return bool(self.stop_reason) and not len(self.table)

    # Stopping -------------------------------------------------------------------------------

    def _check_limits(self, now: float) -> None:
        is_idle = not len(self.table)
        if now >= self.deadline:
            self.stop("max_seconds")
            return
        if is_idle and self.table.messages_left == 0:
            self.stop("max_messages")
            return
        if self._is_burst:
            is_drained = self._schedule_burst_polls(is_idle=is_idle)
            if is_drained:
                self.stop("quarantine empty" if self._is_isolated else "burst")
                return
        if self._recycling:
            self._recycling.check()

    def _schedule_burst_polls(self, *, is_idle: bool) -> bool:
        """With --burst, schedule an immediate poll of the shards that may have more messages.

        Return whether the worker has run out of work and can exit.
        """
        # This counts the messages that have run. Read it once, because handler threads increase it.
        charged = self.table.charged
        has_handler_finished = charged != self._charged_at_last_poll
        if has_handler_finished:
            self._charged_at_last_poll = charged
            self._expect_new_messages()
        if not is_idle or self._retry_share.is_awaited:
            return False
        to_poll = [client for client in self.clients if not client.is_drained]
        if not to_poll:
            has_added_work = self._refill is not None and self._refill()
            if not has_added_work:
                return True
            to_poll = self.clients
        for client in to_poll:
            client.is_drained = False
            client.next_due = POLL_NOW
        return False

    def _expect_new_messages(self) -> None:
        """Stop treating any shard as drained, because a handler may have published to it."""
        for rotation in self.rotations.values():
            for client in rotation.active:
                client.is_drained = False
            if len(rotation.active) == 1:  # Multiple shards are polled once the worker is idle.
                rotation.active[0].next_due = POLL_NOW

    def _report_stop(self) -> None:
        if not self._has_reported_stop:
            self._has_reported_stop = True
            self._on_stopping(self.stop_reason)

    # Planning -------------------------------------------------------------------------------

    def _plan(self) -> bool:
        """Plan the leases from the last fetch and start their calls. Return whether it had any."""
        source = self.table.claimed_from
        if source is None:
            return False
        leases = self.table.claimed  # Planning takes this list from the table.
        client = self._get_client(source)
        has_returned_messages = client.run(self._planner.plan(client.extender))
        if has_returned_messages:
            self.wake(client)  # The due times and rate limits of the last fetch are outdated.
        for owned in leases:
            # For prefetching, a lease that finished without a call counts as an instant handler.
            if owned.settlement and not owned.started:
                self._prefetch.record_duration(0.0)
        self._start_ready()
        return True

    def _update_plan(self, now: float) -> None:
        """Start the calls that were waiting, and give back those that can't start."""
        planner = self._planner
        if planner.batcher.gathering_from:  # A cross-group batch is being filled.
            self._gather()
        must_settle_first = planner.update(now)
        if must_settle_first:
            self._fetch_due()  # This claims nothing, because a batch is waiting.
        if self.stop_reason:
            self._report_stop()
            planner.give_back(keep_splits=self._finishes_splits)
        # Prefetched calls that won't start soon are better left to other workers.
        if self.table.queued and (self.stop_reason or self._prefetch.is_stalled):
            self.table.give_back_queued(keep_splits=self._finishes_splits)
        self._start_ready()

    def _start_ready(self) -> None:
        """Pass the calls that the planner has ready to the handler pool."""
        self._report_claims()
        # `spare` only limits the batcher's calls, so don't compute it if there are none.
        spare = self._prefetch.spare if self._planner.batcher.waiting else 0
        if ready := self._planner.take_ready(spare):
            self.pool.start(ready)

    def _report_claims(self) -> None:
        """With --max-messages, report any change in the number of messages left to claim."""
        if self._reported_left is not None and self._reported_left != self.table.messages_left:
            self._reported_left = self.table.messages_left or 0
            self._on_claimed(self._reported_left)

    def _gather(self) -> None:
        """Claim due groups until the current cross-group batch is full."""
        batcher = self._planner.batcher
        while not self.stop_reason:
            groups = self.table.clamp(batcher.next_claim(self.table.claimed))
            if groups:
                has_progressed = self._claim_more(self.rotations[batcher.gathering_from], groups)
            else:
                # Planning the claimed leases shows whether the batch still has room.
                has_progressed = self._plan()
            if not has_progressed:
                break
        self._plan()
        batcher.stop_gathering()

    def _claim_more(self, rotation: ShardRotation, groups: int) -> bool:
        """Claim leases for a cross-group batch. Return whether a shard of the queue had work."""
        room = self.table.clamp(self._planner.batcher.room - self.table.unplanned)
        # Begin with the shard that has waited longest for a claim.
        for client in sorted(rotation.active, key=lambda client: client.requested_at):
            now = time.monotonic()
            if client.next_due > now or not client.is_ready(now):
                continue
            self._plan_other_shard(client)
            # The groups will share one call, so all of them count as having a free thread.
            has_claimed = self._fetch(client, groups, free_threads=groups, max_messages=room)
            if client.is_unavailable:  # The fetch got no reply.
                self._fetcher.recover(rotation, client, now)
            if has_claimed:
                return True
        return False

    def _plan_other_shard(self, client: ShardClient) -> None:
        """Before a fetch with `client`, plan any leases that came from another shard.

        The planner takes one shard's leases at a time, and this server may be slow to respond.
        """
        source = self.table.claimed_from
        if source is not None and source is not client.source:
            self._plan()

    # Fetching -------------------------------------------------------------------------------

    def _fetch_due(self) -> bool:
        """Fetch from each shard that has pending work. Return whether any fetch was made."""
        has_fetched = has_claimed = False
        for client, may_claim in self._fetcher.iterate_due(self._groups_to_claim):
            has_fetched = True
            has_new_leases = self._fetch_to_capacity(client, may_claim=may_claim)
            if has_new_leases:
                has_claimed = True
        if has_claimed:
            self._fetcher.rotate()  # Let another queue claim first next time.
        return has_fetched

    def _fetch_to_capacity(self, client: ShardClient, *, may_claim: bool = True) -> bool:
        """Fetch as many groups as the process has room for. Return whether any were claimed."""
        table = self.table
        self._plan_other_shard(client)  # This comes first, because it can change the load.
        groups = self._groups_to_claim() if may_claim else 0
        free_threads = max(0, table.concurrency - table.load)
        return self._fetch(client, groups, free_threads, table.messages_left)

    def _fetch(
        self, client: ShardClient, groups: int, free_threads: int, max_messages: int | None
    ) -> bool:
        """Settle and claim on one shard. Return whether anything was claimed.

        Claim up to `groups` groups, of which `free_threads` could start immediately, with at most
        `max_messages` messages in total.
        """
        with self._fetch_lock:
            turns = self._retry_share.offer_turns(client)
            fetch = client.start_fetch(groups, free_threads, max_messages, turns)
            self._last_fetch = fetch
            if self._is_pipelined:
                # While Redis runs this fetch, plan the leases from the previous fetch. The reply
                # isn't needed until the handlers have run out of queued calls.
                self._plan()
                self._prefetch.wait_until_at_most(0, MAX_FETCH_DELAY_SECONDS)
            if reply := client.finish_fetch(fetch):
                self._retry_share.record_fetch(client, turns, reply)
        self._fetched_at = time.monotonic()
        if self._on_quarantined:
            # The isolation process can only claim a suspect once a fetch has settled its lease.
            quarantined = self._planner.quarantine.take_confirmed()
            if quarantined:
                self._on_quarantined(quarantined)
        self._report_claims()  # Do this before planning, which may crash the process.
        if self._is_pipelined:
            return self.table.unplanned > 0  # The next fetch or step plans these leases.
        return self._plan()

    def _schedule_turn(self, now: float) -> None:
        """Poll a shard in which the retry of a slow failure waits, if it can have a turn."""
        share = self._retry_share
        if share.is_resting and self.has_free_thread:
            for rotation in self.rotations.values():
                rotation.schedule_polls(now)
            may_have_other_work = any(
                client.source.finished or client.next_due <= now
                for client in self.clients
                if client.is_ready(now)
            )
            if not may_have_other_work:
                share.end_rest()
        if client := share.find_next_shard(self.clients):
            client.next_due = POLL_NOW

    def _groups_to_claim(self) -> int:
        """Return how many groups the next fetch may claim."""
        if self.stop_reason or not self._planner.may_claim:
            return 0
        # Settle each suspect before claiming another. If the second suspect crashed the process,
        # the evidence against the first would otherwise remain in Redis.
        if self._is_isolated:
            # An outage of one shard must not hold up the suspects of the other shards.
            connected = [client for client in self.clients if client.is_connected]
            if any(client.source.finished for client in connected):
                return 0
        table = self.table
        capacity = table.concurrency + self._prefetch.spare
        if self._recycling:
            capacity = self._recycling.limit_capacity(capacity)
        # Claim half the capacity at a time, so that one half is fetched while the other is handled.
        limit = max(table.concurrency, (capacity + 1) // 2)
        room = capacity - table.load
        return table.clamp(min(room, limit, calls.worker.MAX_LEASES_PER_CALL))

    def _next_fetch_at(self) -> float:
        """Return the time of the next fetch.

        The fetch is delayed while many calls are queued, so that it can settle more at once. "Many"
        is more than half of `spare`, the number of calls that may be prefetched.
        """
        queued = len(self.table.queued)
        if queued and self._prefetch.is_enabled and queued > self._prefetch.spare // 2:
            return self._fetched_at + MAX_FETCH_DELAY_SECONDS
        return POLL_NOW

    def _get_client(self, source: Source) -> ShardClient:
        return self.rotations[source.queue.name].clients[source.shard]

    # Waiting --------------------------------------------------------------------------------

    def _collect(self, timeout: float = 0) -> None:
        """Process all pending events, waiting up to `timeout` seconds for the first.

        This must not run during a fetch. The fetch's reply doesn't reflect messages that were
        published meanwhile, so it would cancel the effect of their wake-up signal.
        """
        if timeout:
            try:
                client = self._events.get(timeout=timeout)
            except Empty:
                return
            if client:
                client.record_wakeup()
        while not self._events.empty():
            client = self._events.get()
            if client:
                client.record_wakeup()

    def _wait(self) -> None:
        """Block until the next step may have something to do."""
        now = time.monotonic()
        fetch_at = self._next_fetch_at()
        if fetch_at > now:  # The fetch is delayed until enough queued calls have started.
            self._prefetch.wait_until_at_most(self._prefetch.spare // 2, fetch_at - now)
        else:
            self._wait_for_shards(now)

    def _wait_for_shards(self, now: float) -> None:
        """Wait until an event arrives or a shard needs a fetch, whichever comes first.

        If the process has room for more leases, listen for wake-up signals during the wait.
        """
        stop_at = math.inf if self.stop_reason else self.deadline
        max_seconds = STALL_CHECK_SECONDS if self.table.queued else MAX_WAIT_SECONDS
        deadlines = [stop_at, now + max_seconds]
        has_capacity = self._groups_to_claim() > 0
        for client in self.clients:
            if client.is_unavailable:
                continue  # Its recovery thread sends an event when the shard is back.
            if client.paused_until > now:
                deadlines.append(client.paused_until)
                continue
            if client.source.finished or client.has_wakeup:
                return  # The shard needs a fetch right away.
            if not has_capacity:
                continue  # A poll couldn't claim anything.
            deadlines.append(client.next_due)
            if not client.should_listen(now):
                continue
            if self._can_listen_in_this_thread(client):
                self._listen(client, min(client.next_due, stop_at) - now)
                return
            self._get_listener(client).listen(client.next_due - now)
        self._wait_for_event(max(min(deadlines) - now, MIN_WAIT_SECONDS))

    def _wait_for_event(self, seconds: float) -> None:
        """Wait up to `seconds`, lending the dispatcher's role if a few fast calls are running."""
        has_few_leases = 0 < len(self.table) <= MAX_LEASES_TO_LEND
        if has_few_leases and self._is_pipelined and self._prefetch.is_cycling:
            # Wait only briefly, because finished calls may not send an event meanwhile.
            self._lend(min(seconds, MAX_FETCH_DELAY_SECONDS))
        else:
            self._collect(seconds)

    def _get_listener(self, client: ShardClient) -> WakeupListener:
        if client not in self._listeners:
            self._listeners[client] = WakeupListener(client, self.wake)
            self._listeners[client].start()
        return self._listeners[client]

    def _can_listen_in_this_thread(self, client: ShardClient) -> bool:
        """Return whether the dispatcher can block on one shard without delaying other work."""
        return (
            # No call can finish during the wait.
            not len(self.table)
            # No other shard can become due.
            and len(self.clients) == 1
            # A stop request can end the wait early.
            and client.transport.is_wait_interruptible
        )

    def _listen(self, client: ShardClient, seconds: float) -> None:
        """Wait for a wake-up signal in this thread, which is faster than using a listener."""
        try:
            has_wakeup = client.wait_for_wakeup(seconds, should_continue=self._events.empty)
        except GroupQueueError:
            self._collect(ERROR_DELAY_SECONDS)  # The next fetch reports the error.
            return
        if has_wakeup:
            client.record_wakeup()

    # Lending the role -----------------------------------------------------------------------

    def _lend(self, seconds: float) -> None:
        """Wait for an event while handler threads may fetch for themselves.

        A busy group needs a fetch for every message, and waking the dispatcher thread costs more
        than that fetch.
        """
        self._is_lent = True
        self._role_lock.release()
        with contextlib.suppress(Empty):
            event = self._events.get(timeout=seconds)
            self._events.put(event)  # Leave it for the next step: a fetch may be in progress.
        self._is_lent = False
        self._role_lock.acquire()
        if self._borrower_error:
            raise self._borrower_error

    def _on_finished(self, source: Source | None) -> None:
        """Get a finished lease settled, by fetching in this thread or by waking the dispatcher.

        The pool calls this from any thread. A handler thread passes the lease's source. A caller
        that must not block, such as the event loop, passes None.
        """
        if source and self._is_lent:
            if self.table.queued:
                return  # One fetch after the last call will settle all the leases.
            if not self.table.running:
                needs_dispatcher = self._borrow_role(source)
                if not needs_dispatcher:
                    return
        if self._events.empty():  # Otherwise the dispatcher is about to wake up anyway.
            self._events.put(None)

    def _borrow_role(self, source: Source) -> bool:
        """Fetch in this thread if the role is free. Return whether to wake the dispatcher."""
        if not self._role_lock.acquire(blocking=False):
            return True
        try:
            client = self._get_client(source)
            self._get_thread_context().run(self._fetch_in_handler_thread, client)
            # Only the dispatcher thread waits for new work, or pipelines fetches for a backlog.
            return not self.table.queued or client.has_backlog
        except BaseException as error:
            self._borrower_error = error
            return True
        finally:
            self._role_lock.release()

    def _get_thread_context(self) -> Context:
        """Return this thread's copy of the dispatcher's context, in which payloads are decoded."""
        thread = threading.get_ident()
        context = self._thread_contexts.get(thread)
        if context is None:
            context = self._context.copy()
            self._thread_contexts[thread] = context
            context.run(activate_startup_state)
        return context

    def _fetch_in_handler_thread(self, client: ShardClient) -> None:
        """Fetch from a shard and queue the next calls. The caller holds `_role_lock`."""
        now = time.monotonic()
        rotation = self.rotations[client.config.name]
        is_retired = client.shard >= len(rotation.active)  # The number of shards has been reduced.
        if is_retired or not client.is_ready(now):
            return
        self._fetch_to_capacity(client)
        self._plan()
        clean_used_connections()  # Receivers, codecs and validators have run in this thread.
        if client.is_unavailable:  # The fetch got no reply.
            self._fetcher.recover(rotation, client, now)
