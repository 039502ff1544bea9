"""A worker's client for one shard: fetches, wake-up signals and recovery from outages."""

from __future__ import annotations

import copy
import logging
import random
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal, NamedTuple, TypeVar

from groupqueue import signals
from groupqueue.conf import QueueConfig
from groupqueue.core import calls
from groupqueue.core.calls import Preference, Settled, Settlement, Turned
from groupqueue.exceptions import GroupQueueError, ServerUnavailable
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.dispatch.batch_leasing import LeaseExtender
from groupqueue.worker.dispatch.batching_windows import open_windows
from groupqueue.worker.dispatch.message_coalescing import coalesce, release_after_error
from groupqueue.worker.dispatch.shard_assignment import ShardAssignment
from groupqueue.worker.handler_metrics import HandlerMetrics
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.lease_renewal import LeaseRenewer, mark_lost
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
Claim = Callable[[], InFlight]
"""A callable that decodes a claimed lease on demand."""


class FetchLimits(NamedTuple):
    """Limits on what a fetch may claim."""

    groups: int
    free_threads: int
    """The number of groups that can start immediately.

    Due groups beyond this number are shared with idle workers.
    """
    messages_left: int | None
    """The maximum total number of messages to claim, or None if unlimited."""
    is_stopping: Callable[[], bool]
    """Checked before starting each additional message of a lease."""


BASE_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.1, 5.0


class ShardClient:
    """Settles and claims leases on one shard of a queue. Used by the dispatcher thread."""

    def __init__(
        self,
        config: QueueConfig,
        transport: RedisTransport,
        renewer: LeaseRenewer,
        *,
        worker_id: str,
        shares: ClaimShares,
        visibility_seconds: float,
        metrics: HandlerMetrics,
        batch: int | None = None,
        shard: int = 0,
    ) -> None:
        self.config = config
        self.shard = shard
        self.assignment = ShardAssignment(1)
        """Shared by all shards of the queue, and set by their ShardRotation."""
        self.requested_at = 0.0
        """The monotonic time of the last attempt to claim."""
        self.has_backlog = False
        """Whether due groups remained after the last fetch."""
        self.is_listening = False
        """Whether a WakeupListener is waiting on this shard."""
        self.transport = transport
        self.finished: list[InFlight] = []
        """Finished leases whose settlement Redis hasn't confirmed yet."""
        self.next_due = 0.0
        """The monotonic time of the next poll. 0 means immediately."""
        self.paused_until = 0.0
        """The monotonic time at which the backoff after an error ends."""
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
        self._worker_id = worker_id
        self._prefix = config.shards.prefix(shard)
        self._renewer = renewer
        self._shares = shares
        self._visibility_seconds = visibility_seconds
        self._metrics = metrics
        self._visibility_ms = calls.to_milliseconds(visibility_seconds, "visibility", positive=True)
        self._batch = batch
        self.extender = LeaseExtender(
            self._perform_once,
            self._prefix,
            self._visibility_ms,
        )
        self._last_token = 0
        self._last_rows: Sequence[calls.LeaseRow] = ()
        self._last_lease_size = 1
        self._fetch_number = 0
        self._consecutive_errors = 0
        self._outage = OutageLogger(config.name, shard)

    def for_shard(self, shard: int) -> ShardClient:
        """Return a client for another shard of the same queue."""
        return ShardClient(
            self.config,
            self.transport,
            self._renewer,
            worker_id=self._worker_id,
            shares=copy.copy(self._shares),
            visibility_seconds=self._visibility_seconds,
            metrics=self._metrics,
            batch=self._batch,
            shard=shard,
        )

    def is_ready(self, now: float) -> bool:
        """Return whether the shard is available and isn't waiting for a backoff delay to end."""
        return not self.is_unavailable and self.paused_until <= now

    def should_listen(self, now: float) -> bool:
        """Return whether to listen for a wake-up signal, assuming that a handler thread is free."""
        if self.is_listening or self.min_priority:
            return False
        return self.next_due > now and self.shard in self.assignment.watched

    def start_fetch(self, demand: FetchLimits) -> PendingFetch:
        """Send a request that settles finished leases and claims new ones."""
        preference = self._shares.preference(demand.groups)
        lease_size = self._batch or self.extender.claim_size
        if demand.messages_left is not None and demand.groups:
            lease_size = min(lease_size, demand.messages_left // demand.groups)
        finished = self.finished[: calls.MAX_LEASES_PER_CALL]
        requested_at = time.monotonic()
        if demand.groups:
            self.requested_at = requested_at
        self._fetch_number += 1
        settlements = [settlement for item in finished if (settlement := item.settlement)]
        get_reply = self.transport.begin(
            calls.turn(
                self._prefix,
                self._worker_id,
                settlements,
                demand.groups,
                visibility_ms=self._visibility_ms,
                free_threads=demand.free_threads,
                preference=preference,
                batch=lease_size,
                number=self._fetch_number,
                rates=self.config.rates,
                decode_leases=False,
                mark_last=self.extender.expects_batches and self._batch is None,
                history=encode_history(self.config.history, finished, settlements),
            )
        )
        return PendingFetch(self, demand, preference, lease_size, finished, requested_at, get_reply)

    def process_reply(self, fetch: PendingFetch, reply: Turned) -> None:
        """Apply a fetch reply: report the settlements and schedule the next poll."""
        self._consecutive_errors = 0
        self._outage.record_success()
        self.is_connected = True
        self.has_wakeup = False
        del self.finished[: len(fetch.finished)]
        for in_flight, settled in zip(fetch.finished, reply.settled, strict=True):
            # The lease was renewed until now so that an outage can't cause a redelivery.
            self._renewer.untrack(in_flight)
            report_settlement(in_flight, settled)
        signals.send_expired(self.config.name, reply.expired)
        signals.send_dead_lettered(self.config.name, reply.dead_lettered)
        self._shares.charge(fetch.preference, len(reply.rows))
        self._last_rows, self._last_lease_size = reply.rows, fetch.lease_size
        if reply.rows:
            self._last_token = max(map(calls.decode_token, reply.rows))
        wants_more = len(reply.rows) < fetch.demand.groups
        self.is_drained = wants_more and reply.wait_ms != 0
        self.has_backlog = reply.wait_ms == 0
        self.next_due = (
            0.0 if self.has_backlog else time.monotonic() + self._poll_delay_seconds(reply.wait_ms)
        )

    def measure_last_claim(self) -> float:
        """Return the size in bytes of the last fetch's leases, without decoding them.

        Return infinity if any of them has several messages or could be extended.
        """
        return sum(
            calls.measure_single_message(row, self._last_lease_size) for row in self._last_rows
        )

    def _poll_delay_seconds(self, wait_ms: int) -> float:
        """Return how many seconds to wait before the next poll. `wait_ms` is the server's hint."""
        base_seconds = MAX_IDLE_SECONDS
        if self.min_priority:
            base_seconds = POLL_SECONDS * max(1, len(self.assignment.watched) / MAX_POLLED_SHARDS)
        seconds = self.assignment.poll_seconds(self.shard, base_seconds)
        return seconds if wait_ms < 0 else min(wait_ms / 1000, seconds)

    def process_error(self, fetch: PendingFetch, error: GroupQueueError) -> None:
        """Record a failed fetch and start the backoff."""
        self.is_connected = self.has_backlog = False
        if isinstance(error, ServerUnavailable):
            # The fetch may have run. Its claims are unknown, and resending its settlements won't
            # reveal whether the first attempt succeeded.
            self.is_unavailable = True
            self.is_drained = False
            for in_flight in fetch.finished:
                in_flight.is_uncertain = True
        self.paused_until = time.monotonic() + self.record_error(error)

    def decode_claim(self, row: calls.LeaseRow, fetch: PendingFetch) -> InFlight:
        """Decode a lease from a fetch reply."""
        expires_at = fetch.requested_at + self._visibility_seconds
        return InFlight(
            self.config,
            calls.decode_lease(row),
            expires_at,
            fetch.requested_at,
            self._batch is not None,
            fetch.demand.is_stopping,
            self._metrics,
            self.shard,
            calls.MAX_BATCH if len(row) > 6 and calls.is_last_message(row) else fetch.lease_size,
        )

    def is_settling(self, in_flight: InFlight) -> bool:
        """Return whether a lease is waiting to be settled on an available shard."""
        return in_flight in self.finished and not self.is_unavailable

    def wait_for_wakeup(
        self, seconds: float, *, should_continue: Callable[[], bool] | None = None
    ) -> bool:
        """Wait for a wake-up signal and return whether one arrived. Thread-safe."""
        return self.transport.wait_for_hint(seconds, goes_on=should_continue, prefix=self._prefix)

    def release(self, waiting: Sequence[InFlight], *, to_front: bool = False) -> None:
        """Release leases whose handlers haven't started. Thread-safe, even during a fetch.

        If the call to Redis fails, the next fetch releases the leases instead. If `to_front` is
        true, the groups are not sent to the back of the queue.
        """
        build = Settlement.release_to_front if to_front else Settlement.release
        releases = [build(in_flight.lease) for in_flight in waiting]
        call = calls.turn(self._prefix, self._worker_id, releases, 0, visibility_ms=1)
        try:
            self.transport.begin(call)()  # `perform` would wait for an unavailable shard.
        except GroupQueueError:
            for in_flight, release in zip(waiting, releases, strict=True):
                in_flight.settlement = release
            return
        for in_flight in waiting:
            in_flight.is_released = True
            self._renewer.untrack(in_flight)

    def coalesce_or_park(self, items: Sequence[InFlight], *, use_windows: bool) -> None:
        """Apply the handlers' `window` and `coalesce` options to the leases.

        If a lease must not be passed to its handler, set its settlement.
        """
        try:
            if use_windows:
                open_windows(items, self._perform_once, self._prefix, self._batch)
            coalesce(items, self._perform_once, self._prefix, settle=self.finished.append)
        except GroupQueueError as error:
            log.warning(
                "Could not apply a handler's coalesce or window option; releasing the groups: %s",
                error,
                extra={"action": "coalesce_failed", "queue": self.config.name},
            )
            for item in items:
                release_after_error(item)
        for item in items:
            if item.is_released:
                self._renewer.untrack(item)

    def _perform_once(self, call: calls.ScriptCall[T]) -> T:
        return self.transport.begin(call)()

    def recount(self, in_flight: InFlight, *, is_started: bool) -> bool:
        """Increment or decrement a message's delivery count. Return whether that succeeded."""
        change: Literal[-1, 1] = 1 if is_started else -1
        try:
            self.transport.begin(calls.recount(self._prefix, in_flight.lease, change))()
        except GroupQueueError as error:
            log.warning(
                "Could not update the delivery count of a quarantined message: %s",
                error,
                extra={"action": "recount_failed", "group": in_flight.lease.group},
            )
            return False
        in_flight.is_counted = is_started
        return True

    def recover(self) -> None:
        """Release any leases that were claimed by a fetch whose reply never arrived.

        If such a fetch is still in transit, it claims nothing when it reaches Redis.
        """
        released = self.transport.recover(
            self._worker_id, self._last_token, self._fetch_number, prefix=self._prefix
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
        ceiling = min(
            BASE_BACKOFF_SECONDS * 2.0 ** min(self._consecutive_errors, 60), MAX_BACKOFF_SECONDS
        )
        delay_seconds = ceiling * (0.5 + random.random() / 2)  # noqa: S311 - jitter
        self._outage.record_failure(error)
        return delay_seconds


@dataclass(frozen=True, slots=True)
class PendingFetch:
    """A fetch that has been sent and is awaiting its reply."""

    client: ShardClient
    demand: FetchLimits
    preference: Preference
    lease_size: int
    finished: Sequence[InFlight]
    """The leases that this fetch settles."""
    requested_at: float
    get_reply: Callable[[], Turned]

    def result(self) -> Sequence[Claim]:
        """Wait for the reply and return the claimed leases, which are decoded on demand.

        If there is no reply, mark the shard as unavailable and return no leases. Finished leases
        are kept until Redis confirms their settlement.
        """
        try:
            reply = self.get_reply()
        except GroupQueueError as error:
            self.client.process_error(self, error)
            return []
        self.client.process_reply(self, reply)
        return [partial(self.client.decode_claim, row, self) for row in reply.rows]


def report_settlement(in_flight: InFlight, settled: Settled) -> None:
    """Log the result of a settlement and send the matching signals."""
    settlement = in_flight.settlement
    if settlement is None:
        return
    # Drop the reference, because the traceback keeps the handler's local variables alive.
    exception, in_flight.error = in_flight.error, None
    if settled.word == "ok":
        if settlement.outcome in ("dead", "dead_group", "halt"):
            _report_exhausted(in_flight, exception)
        return
    fields = {
        "group": in_flight.lease.group,
        "message_id": in_flight.lease.id,
        "word": settled.word,
    }
    if in_flight.is_uncertain:
        log.info(
            "Could not confirm that the message's outcome was recorded, because the server's"
            " reply was lost. If it was not recorded, the message will be delivered again",
            extra={"action": "settlement_unknown", **fields},
        )
        return
    log.warning(
        "Lease was lost before the message's outcome could be recorded; the outcome was discarded",
        extra={"action": "stale_settlement", **fields},
    )
    mark_lost([in_flight])


def _report_exhausted(in_flight: InFlight, exception: BaseException | None) -> None:
    settlement = in_flight.settlement
    if settlement is None:
        return
    signal = signals.group_halted if settlement.outcome == "halt" else signals.message_dead
    signals.send(
        signal,
        in_flight.handler,
        delivery=in_flight.delivery,
        message_id=in_flight.lease.id if in_flight.delivery is None else in_flight.delivery.id,
        group=in_flight.lease.group,
        queue=in_flight.queue.name,
        reason=settlement.value,
        error=settlement.error,
        exception=exception,
    )


class ShardRecovery(threading.Thread):
    """Reconnects to an unavailable shard while the dispatcher serves the others."""

    def __init__(self, client: ShardClient, on_recovered: Callable[[ShardClient], None]) -> None:
        super().__init__(
            name=f"groupqueue-recovery-{client.config.name}-{client.shard}", daemon=True
        )
        self._client = client
        self._on_recovered = on_recovered

    def run(self) -> None:
        """Release any leases from a fetch whose reply was lost, retrying until Redis responds.

        Then tell the dispatcher that the shard is available again.
        """
        client = self._client
        time.sleep(max(0.0, client.paused_until - time.monotonic()))
        while True:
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
