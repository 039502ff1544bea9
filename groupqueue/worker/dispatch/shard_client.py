"""A worker's client for one shard: fetches, wake-up signals and recovery from outages."""

from __future__ import annotations

import copy
import logging
import random
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from queue import SimpleQueue
from typing import NamedTuple, TypeVar

from groupqueue import signals
from groupqueue.common.service_threads import ServiceThread, mark_busy, mark_idle
from groupqueue.core import calls
from groupqueue.core.calls import FetchResult, Flow
from groupqueue.core.calls.worker import Preference
from groupqueue.core.settlements import Settled, Settlement
from groupqueue.exceptions import GroupQueueError, ServerUnavailable
from groupqueue.transport.flows import perform_flow
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.dispatch.batch_leasing import LeaseExtender
from groupqueue.worker.dispatch.shard_assignment import ShardAssignment
from groupqueue.worker.lease_renewal import mark_lost
from groupqueue.worker.lease_table import Claims, LeaseTable
from groupqueue.worker.leases import OwnedLease, Source
from groupqueue.worker.logs import OutageLogger
from groupqueue.worker.message_history import encode_history
from groupqueue.worker.options import ClaimShares

log = logging.getLogger("groupqueue.worker")

T = TypeVar("T")

# An idle worker polls at least this often, even without a wake-up signal.
MAX_IDLE_SECONDS = 2.0
# With --min-priority a worker polls instead, to avoid consuming wake-up signals for lower tiers.
POLL_SECONDS = 0.05
# With more watched shards than this, the polling interval grows proportionally.
MAX_POLLED_SHARDS = 4
BASE_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.1, 5.0
ERROR_DELAY_SECONDS = 0.5
# How long the isolation process waits for the queue's rate limit, rather than exiting.
MAX_RATE_WAIT_MS = 10_000
# A monotonic time that has always passed.
POLL_NOW = 0.0


class PendingFetch(NamedTuple):
    """A fetch that has been sent and is awaiting its reply."""

    groups: int
    """The number of groups requested."""
    preference: Preference
    lease_size: int
    """The number of messages requested from each group."""
    finished: Sequence[OwnedLease]
    """The leases that this fetch settles."""
    requested_at: float
    get_reply: Callable[[], FetchResult]


class ShardClient:
    """Settles and claims leases on one shard of a queue.

    The thread that acts as the dispatcher owns the client, with two exceptions. While
    `is_unavailable` is set, a ShardRecovery thread uses the client and nothing is fetched. While
    `is_listening` is set, a WakeupListener thread is in `wait_for_wakeup`. Each of these threads
    clears its flag when it is done.
    """

    def __init__(
        self,
        source: Source,
        transport: RedisTransport,
        table: LeaseTable,
        *,
        worker_id: str,
        shares: ClaimShares,
    ) -> None:
        self.source = source
        self.config = source.queue
        self.shard = source.shard
        self.assignment = ShardAssignment(1)
        """Shared by all shards of the queue, and set by their ShardRotation."""
        self.requested_at = 0.0
        """The monotonic time of the last attempt to claim."""
        self.has_backlog = False
        """Whether due groups remained after the last fetch."""
        self.is_listening = False
        """Whether a WakeupListener is waiting on this shard."""
        self.transport = transport
        self.next_due = POLL_NOW
        """The monotonic time of the next poll."""
        self.paused_until = 0.0
        """The monotonic time before which nothing is fetched, for example after an error."""
        self.is_unavailable = False
        """Whether a fetch got no reply. Only ShardRecovery clears this flag."""
        self.is_connected = False
        """Whether the last fetch succeeded."""
        self.is_drained = False
        """Whether the last fetch claimed everything that was due."""
        self.has_wakeup = False
        """Whether a wake-up signal has arrived since the last fetch."""
        self.min_priority = shares.min_priority
        """If above 0, an idle worker polls instead of listening for wake-up signals."""
        self.extender = LeaseExtender(table)
        self._table = table
        self._worker_id = worker_id
        self._prefix = source.prefix
        self._visibility_ms = source.visibility_ms
        self._shares = shares
        """Decides how many groups each fetch claims by priority, rather than by waiting time."""
        self._uncertain: set[OwnedLease] = set()
        """Leases whose settlement was sent, but whose reply was lost."""
        self._fetch_number = 0
        """The sequence number of the last fetch, with which `recover` invalidates that fetch."""
        self._consecutive_errors = 0
        self._outage = OutageLogger(self.config.name, self.shard)

    def for_shard(self, shard: int) -> ShardClient:
        """Return a client for another shard of the same queue."""
        source = replace(self.source, shard=shard, last_token=0, finished=[])
        shares = copy.copy(self._shares)
        return ShardClient(
            source, self.transport, self._table, worker_id=self._worker_id, shares=shares
        )

    def is_ready(self, now: float) -> bool:
        """Return whether the shard is available and isn't waiting for a backoff delay to end."""
        return not self.is_unavailable and self.paused_until <= now

    def should_listen(self, now: float) -> bool:
        """Return whether to listen for a wake-up signal, assuming that a handler thread is free."""
        if self.is_listening:
            return False
        # A signal wakes only one worker, which must be able to claim whichever group is due.
        if self.min_priority or self.source.is_isolated:
            return False
        return self.next_due > now and self.shard in self.assignment.watched

    def record_wakeup(self) -> None:
        """Request a fetch from this shard, even if the process has no room for more leases."""
        self.next_due = POLL_NOW
        self.has_wakeup = True

    def start_fetch(
        self,
        groups: int,
        free_threads: int = 0,
        max_messages: int | None = None,
        turns: int | None = None,
    ) -> PendingFetch:
        """Send a request that settles finished leases and claims up to `groups` new ones.

        `free_threads` is the number of groups that could start immediately. Redis leaves some of
        the other due groups to idle workers. `max_messages` limits the total over all new leases,
        and `turns` the retries of slow failures.
        """
        source = self.source
        preference = self._shares.preference(groups)
        lease_size = source.max_batch or self.extender.claim_size
        if source.is_isolated:
            lease_size = 1  # A suspect runs alone.
        if max_messages is not None and groups:
            lease_size = min(lease_size, max_messages // groups)
        # These leases stay in `source.finished` until the reply confirms their settlements.
        finished = source.finished[: calls.worker.MAX_LEASES_PER_CALL]
        requested_at = time.monotonic()
        if groups:
            self.requested_at = requested_at
        self._fetch_number += 1
        settlements = [owned.settlement for owned in finished if owned.settlement]
        get_reply = self.transport.begin(
            calls.worker.fetch(
                self._prefix,
                self._worker_id,
                settlements,
                groups,
                visibility_ms=self._visibility_ms,
                free_threads=free_threads,
                preference=preference,
                batch=lease_size,
                number=self._fetch_number,
                rates=self.config.rates,
                decode_leases=False,  # The table decodes them later, during the next fetch.
                # Report the groups that have no further message, so that they aren't extended.
                mark_last=self.extender.expects_batches and source.max_batch is None,
                history=encode_history(self.config.history, finished, settlements),
                with_places=True,  # Needed to give a lease back without losing its place in line.
                is_isolated=source.is_isolated,
                turns=turns,
            )
        )
        return PendingFetch(groups, preference, lease_size, finished, requested_at, get_reply)

    def finish_fetch(self, fetch: PendingFetch) -> FetchResult | None:
        """Wait for a reply, report its settlements, add its leases to the table and return it.

        If there is no reply, mark the shard as unavailable. Finished leases are kept and renewed
        until Redis confirms their settlement, so that an outage can't cause a redelivery.
        """
        try:
            reply = fetch.get_reply()
        except GroupQueueError as error:
            self._process_error(fetch, error)
            return None
        self._consecutive_errors = 0
        self._outage.record_success()
        self.is_connected = True
        self.has_wakeup = False
        self._remove_settled(fetch, reply)
        add_leases(
            self._table,
            self.source,
            reply,
            fetch.requested_at,
            fetch.lease_size,
            preferred=fetch.preference.preferred,
        )
        self._shares.charge(fetch.preference, len(reply.rows))
        self._schedule_poll(fetch, reply)
        return reply

    def run(self, flow: Flow[T]) -> T:
        """Run a flow of the planner, without retrying its calls or waiting for a failover."""
        return perform_flow(flow, self._perform_once)

    def _perform_once(self, call: calls.ScriptCall[T]) -> T:
        get_reply = self.transport.begin(call)
        return get_reply()

    def _remove_settled(self, fetch: PendingFetch, reply: FetchResult) -> None:
        """Remove the leases that a fetch has settled, and report any unusual results."""
        self._table.remove(fetch.finished)
        for owned, settled in zip(fetch.finished, reply.settled, strict=True):
            if owned.started and owned.error is None and settled.word == "ok":
                continue  # An ordinary success.
            is_uncertain = owned in self._uncertain
            report_settlement(self._table, owned, settled, reply, is_uncertain=is_uncertain)
            if not owned.started:  # A claim that ran nothing doesn't count towards the shares.
                self._shares.refund(was_preferred=owned.was_preferred)
        self._uncertain.difference_update(fetch.finished)

    def _schedule_poll(self, fetch: PendingFetch, reply: FetchResult) -> None:
        """Decide when to poll again. `reply.wait_ms` is the time until the next group is due."""
        self.has_backlog = reply.wait_ms == 0
        self.is_drained = len(reply.rows) < fetch.groups and not self.has_backlog
        # The isolation process exits once it is drained, but waits out a short rate limit.
        if self.source.is_isolated and self.is_drained and 0 < reply.wait_ms <= MAX_RATE_WAIT_MS:
            self.is_drained = False
            self.paused_until = time.monotonic() + reply.wait_ms / 1000
        if self.has_backlog:
            self.next_due = POLL_NOW
        else:
            self.next_due = time.monotonic() + self._poll_delay_seconds(reply.wait_ms)

    def _poll_delay_seconds(self, wait_ms: int) -> float:
        """Return how many seconds to wait before the next poll. `wait_ms` is the server's hint."""
        base_seconds = MAX_IDLE_SECONDS
        if self.min_priority:  # This worker doesn't listen for wake-up signals.
            base_seconds = POLL_SECONDS * max(1, len(self.assignment.watched) / MAX_POLLED_SHARDS)
        seconds = self.assignment.poll_seconds(self.shard, base_seconds)
        if wait_ms < 0:  # No group has a due time.
            return seconds
        return min(wait_ms / 1000, seconds)

    def _process_error(self, fetch: PendingFetch, error: GroupQueueError) -> None:
        """Back off after a failed fetch. If it got no reply, mark the shard as unavailable."""
        self.is_connected = False
        self.has_backlog = False
        if isinstance(error, ServerUnavailable):
            # The fetch may have run. Its claims are unknown, and resending its settlements won't
            # reveal whether the first attempt succeeded.
            self.is_unavailable = True
            self.is_drained = False
            self._uncertain.update(fetch.finished)
        failed_at = time.monotonic()
        backoff_seconds = self.record_error(error)
        self.paused_until = failed_at + backoff_seconds

    def wait_for_wakeup(
        self, seconds: float, *, should_continue: Callable[[], bool] | None = None
    ) -> bool:
        """Wait for a wake-up signal and return whether one arrived. Thread-safe."""
        return self.transport.wait_for_wakeup(
            seconds, should_continue=should_continue, prefix=self._prefix
        )

    def recover(self) -> None:
        """Release any leases that were claimed by a fetch whose reply never arrived.

        Those are this worker's leases with a token above the last token that it has received. If
        such a fetch is still in transit, it claims nothing when it reaches Redis.
        """
        released = self.transport.recover(
            self._worker_id,
            self.source.last_token,
            self._fetch_number,
            prefix=self._prefix,
            rates=self.config.rates,
        )
        if released:
            log.info(
                "The server's reply to a claim request was lost; released the groups that the"
                " request had claimed",
                extra={
                    "action": "recovered",
                    "queue": self.config.name,
                    "shard": self.shard,
                    "leases": released,
                },
            )

    def record_error(self, error: GroupQueueError) -> float:
        """Log an error and return the backoff delay in seconds."""
        self._consecutive_errors += 1
        exponent = min(self._consecutive_errors, 60)  # A long outage must not overflow the float.
        ceiling = min(BASE_BACKOFF_SECONDS * 2.0**exponent, MAX_BACKOFF_SECONDS)
        delay_seconds = ceiling * (0.5 + random.random() / 2)  # noqa: S311 - jitter
        self._outage.record_failure(error)
        return delay_seconds


def add_leases(
    table: LeaseTable,
    source: Source,
    reply: FetchResult,
    requested_at: float,
    lease_size: int,
    *,
    preferred: int = 0,
) -> None:
    """Add a fetch's leases to the table, and send the signals for the messages that it removed."""
    expires_at = requested_at + source.visibility_seconds
    if reply.rows:  # A reply without leases doesn't list the paused topics.
        source.paused_topics = reply.paused_topics
    table.add(Claims(source, reply.rows, reply.places, expires_at, lease_size, preferred))
    if reply.expired:
        signals.send_expired(source.queue.name, reply.expired)
    if reply.dead_lettered:
        signals.send_dead_lettered(source.queue.name, reply.dead_lettered)


def report_settlement(
    table: LeaseTable,
    owned: OwnedLease,
    settled: Settled,
    reply: FetchResult,
    *,
    is_uncertain: bool = False,
) -> None:
    """Log the result of a settlement and send the matching signals.

    `is_uncertain` means that the settlement was sent before, and that the reply was lost. If Redis
    rejects the settlement now, the first attempt may be what ended the lease.
    """
    settlement = owned.settlement
    exception = owned.error
    owned.error = None  # Its traceback keeps the handler's local variables alive.
    if settlement is None or (settlement.outcome == "release" and not owned.started):
        return  # No work was done, so it doesn't matter if the lease had already ended.
    if settled.word == "ok":
        is_exhausted = settlement.outcome in ("dead", "dead_group", "halt")
        if is_exhausted and not _was_cancelled(settlement, reply):
            _send_exhausted_signal(owned, settlement, exception)
        return
    # Redis has rejected the settlement: the lease is "stale", or the group's head has "moved".
    fields = {"group": owned.lease.group, "message_id": owned.lease.id, "word": settled.word}
    if is_uncertain:
        log.info(
            "Could not confirm that the message's outcome was recorded, because the server's"
            " reply was lost. If it was not recorded, the message will be delivered again",
            extra={"action": "settlement_unknown", **fields},
        )
    else:
        log.warning(
            "Lease was lost before the message's outcome could be recorded; the outcome was"
            " discarded",
            extra={"action": "stale_settlement", **fields},
        )
        mark_lost(table, [owned])


def _was_cancelled(settlement: Settlement, reply: FetchResult) -> bool:
    """Return whether Redis has removed a cancelled task instead of applying the outcome."""
    lease = settlement.lease
    message_id = lease.rest[settlement.done - 1].id if settlement.done else lease.id
    return any(task.id == message_id for task in reply.cancelled)


def _send_exhausted_signal(
    owned: OwnedLease, settlement: Settlement, exception: BaseException | None
) -> None:
    signals.send(
        signals.group_halted if settlement.outcome == "halt" else signals.message_dead,
        owned.handler,
        delivery=owned.delivery,
        message_id=owned.lease.id if owned.delivery is None else owned.delivery.id,
        group=owned.lease.group,
        queue=owned.source.queue.name,
        reason=settlement.value,
        error=settlement.error,
        exception=exception,
    )


class WakeupListener(ServiceThread):
    """Waits for wake-up signals on one shard, using a dedicated connection."""

    def __init__(self, client: ShardClient, wake: Callable[[ShardClient | None], None]) -> None:
        super().__init__(f"groupqueue-wakeup-{client.config.name}-{client.shard}")
        self._client = client
        self._wake = wake
        self._requests = SimpleQueue[float]()

    def listen(self, seconds: float) -> None:
        """Start waiting up to `seconds` for a wake-up signal in the background.

        The wait ends with a call to `wake`, which gets the client if a signal arrived, or None.
        """
        self._client.is_listening = True
        self._requests.put(seconds)

    def run(self) -> None:
        """Wait for a wake-up signal each time `listen` is called."""
        while True:
            mark_idle()
            seconds = self._requests.get()
            mark_busy(seconds)
            has_wakeup = False
            try:
                has_wakeup = self._client.wait_for_wakeup(seconds)
            except GroupQueueError:
                # The dispatcher's next fetch reports the error.
                time.sleep(min(seconds, ERROR_DELAY_SECONDS))
            self._client.is_listening = False
            self._wake(self._client if has_wakeup else None)


class ShardRecovery(ServiceThread):
    """Reconnects to an unavailable shard while the dispatcher serves the others."""

    def __init__(self, client: ShardClient, on_recovered: Callable[[ShardClient], None]) -> None:
        super().__init__(f"groupqueue-recovery-{client.config.name}-{client.shard}")
        self._client = client
        self._on_recovered = on_recovered

    def run(self) -> None:
        """Release any leases from a fetch whose reply was lost, retrying until Redis responds.

        Then tell the dispatcher that the shard is available again.
        """
        client = self._client
        time.sleep(max(0.0, client.paused_until - time.monotonic()))
        while True:
            mark_busy()
            try:
                client.recover()
                break
            except GroupQueueError as error:
                delay_seconds = client.record_error(error)
            except Exception:
                # Keep trying, because no other thread would recover the shard.
                log.exception(
                    "Unexpected error while releasing leases after a lost reply from Redis",
                    extra={"action": "recovery_failed"},
                )
                delay_seconds = MAX_BACKOFF_SECONDS
            time.sleep(delay_seconds)
        client.is_unavailable = False
        self._on_recovered(client)
