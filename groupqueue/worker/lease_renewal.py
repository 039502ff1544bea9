"""Renew a process's leases, detect lost ones, and settle the rest when the process must exit."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial

from groupqueue import signals
from groupqueue.core import calls
from groupqueue.core.settlements import Settlement
from groupqueue.exceptions import GroupQueueError
from groupqueue.handlers import get_handler
from groupqueue.transport.connections import new_transports
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.background_threads import PeriodicThread, ShardThreads
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import FINISHED, OwnedLease, Source
from groupqueue.worker.logs import OutageLogger, describe_shard
from groupqueue.worker.message_history import encode_history

log = logging.getLogger("groupqueue.worker")

MIN_TICK_SECONDS, MAX_TICK_SECONDS = 0.02, 0.5


class LeaseRenewer(PeriodicThread):
    """Renews all leases in the table, on dedicated connections that nothing else can block.

    A lease is renewed after a third of its timeout, so it survives two failed renewals. Receivers
    and log handlers are project code, so they run through `send_signal` and `defer`, which must not
    block.
    """

    def __init__(
        self,
        table: LeaseTable,
        sources: Sequence[Source],
        *,
        outages: Mapping[tuple[str, int], OutageLogger],
        send_signal: Callable[..., None],
        defer: Callable[[Callable[[], None]], object],
    ) -> None:
        shortest_lease_seconds = min(source.visibility_seconds for source in sources)
        # Check at least twice in each third of a lease.
        seconds = max(shortest_lease_seconds / 6, MIN_TICK_SECONDS)
        super().__init__(
            "lease-renewer",
            self._renew_due,
            min(seconds, MAX_TICK_SECONDS),
            wait_if_idle=table.wait_if_idle,
        )
        self._table = table
        queues = {source.queue.name for source in sources}
        self._transports = new_transports(queues, fail_fast=True)
        self._outages = outages
        self._failing: set[OutageLogger] = set()
        """The loggers of the shards whose last renewal failed."""
        self._send_signal = send_signal
        self._defer = defer
        self._renewals = ShardThreads("renewal")

    def _renew_due(self) -> None:
        now = time.monotonic()
        due: dict[Source, list[OwnedLease]] = {}
        for owned in self._table.all():
            seconds_left = owned.expires_at - now
            if not owned.is_lost and seconds_left <= owned.source.visibility_seconds * 2 / 3:
                due.setdefault(owned.source, []).append(owned)
        for source, leases in due.items():
            self._renewals.run(source.queue.name, source.shard, partial(self._renew, leases))

    def _renew(self, due: list[OwnedLease]) -> None:
        """Renew leases of one shard, and mark the leases that have ended in Redis as lost."""
        requested_at = time.monotonic()
        source = due[0].source
        transport = self._transports[source.queue.name]
        leases = [owned.lease for owned in due]
        outage = self._outages[source.queue.name, source.shard]
        try:
            ended = transport.renew(leases, source.visibility_seconds, prefix=source.prefix)
        except GroupQueueError as error:
            self._failing.add(outage)
            self._defer(partial(outage.record_failure, error))
            return  # The leases remain valid until they expire; see `expire_leases`.
        if outage in self._failing:
            self._failing.discard(outage)
            self._defer(outage.record_success)
        ended_tokens = {lease.token for lease in ended}
        renewed = [owned for owned in due if owned.lease.token not in ended_tokens]
        self._table.renew(renewed, requested_at)
        # A finished lease may just have been settled. The fetch reply shows if it was lost.
        lost = [
            owned for owned in due if owned.lease.token in ended_tokens and owned.state < FINISHED
        ]
        mark_lost(self._table, lost, self._send_signal)


def expire_leases(table: LeaseTable, send_signal: Callable[..., None]) -> float:
    """Mark the leases that have passed their deadline as lost, and return the next deadline.

    The renewer can't do this, because it may be waiting for Redis when a lease expires.
    """
    now = time.monotonic()
    leases = [owned for owned in table.all() if not owned.is_lost]
    mark_lost(table, (owned for owned in leases if now >= owned.expires_at), send_signal)
    return min((owned.expires_at for owned in leases if not owned.is_lost), default=math.inf)


def mark_lost(
    table: LeaseTable, leases: Iterable[OwnedLease], send_signal: Callable[..., None] = signals.send
) -> None:
    """Mark leases as lost and send lease_lost once for each delivery."""
    deliveries = [delivery for owned in leases for delivery in table.lose(owned)]
    for delivery in deliveries:
        send_signal(signals.lease_lost, get_handler(delivery.topic), delivery=delivery)


def release_all(
    worker_id: str,
    transports: Mapping[str, RedisTransport],
    sources: Iterable[Source],
    settlements: Mapping[OwnedLease, Settlement],
    records: Sequence[tuple[Source, calls.ScriptCall[calls.worker.Blame]]] = (),
) -> None:
    """Send a process's last settlements.

    The leases of a fetch that has had no reply yet are released too. `records` are script calls
    that store the timeouts of the leases that are left to the supervisor.
    """
    threads = ShardThreads("release")
    for source in sources:
        release = partial(
            _release_shard,
            worker_id,
            transports[source.queue.name],
            source,
            {owned: settlements[owned] for owned in settlements if owned.source is source},
            [record for target, record in records if target is source],
        )
        threads.run(source.queue.name, source.shard, release)
    threads.join()


def _release_shard(
    worker_id: str,
    transport: RedisTransport,
    source: Source,
    settlements: Mapping[OwnedLease, Settlement],
    records: Sequence[calls.ScriptCall[calls.worker.Blame]],
) -> None:
    """Do the work of `release_all` on one shard."""
    config = source.queue
    for chunk in calls.common.chunked(list(settlements), calls.worker.MAX_LEASES_PER_CALL):
        chunk_settlements = [settlements[owned] for owned in chunk]
        call = calls.worker.fetch(
            source.prefix,
            worker_id,
            chunk_settlements,
            max_groups=0,
            visibility_ms=1,  # Unused, because nothing is claimed.
            rates=config.rates,
            history=encode_history(config.history, chunk, chunk_settlements),
        )
        with _log_release_errors(source, has_leases=True):
            transport.perform(call)
    with _log_release_errors(source, has_leases=bool(settlements or records)):
        for record in records:
            transport.perform(record)
        # This also stops fetches that are still in transit from claiming messages.
        transport.recover(
            worker_id,
            source.last_token,
            calls.worker.ALL_FETCHES,
            prefix=source.prefix,
            rates=config.rates,
        )


@contextlib.contextmanager
def _log_release_errors(source: Source, *, has_leases: bool) -> Iterator[None]:
    """Log and suppress a failure to release leases, so that other shards are still tried.

    `has_leases` is False if the worker doesn't know of any leases on the shard. It may still hold
    some from a fetch that got no reply.
    """
    try:
        yield
    except GroupQueueError as error:
        queue, shard = source.queue.name, source.shard
        log.log(
            logging.WARNING if has_leases else logging.INFO,
            "Could not release the leases in %s; leaving them to expire: %s",
            describe_shard(queue, shard),
            error,
            extra={"action": "hand_back_failed", "queue": queue, "shard": shard},
        )
