"""Renew leases while handlers run, detect lost leases and enforce handler timeouts."""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial

from groupqueue import conf, signals
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.delivery import Delivery
from groupqueue.exceptions import GroupQueueError
from groupqueue.handlers import get_handler
from groupqueue.transport.redis import RedisTransport
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.logs import OutageLogger, describe_shard
from groupqueue.worker.message_history import encode_history
from groupqueue.worker.shard_threads import ShardThreads

log = logging.getLogger("groupqueue.worker")

MIN_TICK_SECONDS = 0.02
# Half the shortest schedule interval, so that each tick is published before the next is due.
MAX_TICK_SECONDS = 0.5


class LeaseRenewer(threading.Thread):
    """Renews this process's leases on dedicated connections that handlers can't block.

    A lease is renewed after a third of its timeout, so it survives two failed renewals. Signals are
    sent through `send_signal`, which must not block.
    """

    def __init__(
        self,
        worker_id: str,
        transports: Mapping[str, RedisTransport],
        visibility_seconds: Mapping[str, float],
        *,
        outages: Mapping[tuple[str, int], OutageLogger],
        on_timeout: Callable[[InFlight], None],
        send_signal: Callable[..., None],
        send_heartbeat_if_due: Callable[[], None],
    ) -> None:
        """Initialise the renewer.

        `send_heartbeat_if_due` is called between renewals, at least once a second.
        """
        super().__init__(name="groupqueue-lease-renewer", daemon=True)
        self._worker_id = worker_id
        self._transports = transports
        self._visibility_seconds = visibility_seconds
        self._outages = outages
        self._on_timeout = on_timeout
        self._send_signal = send_signal
        self._send_heartbeat_if_due = send_heartbeat_if_due
        self._leases: dict[int, InFlight] = {}
        self._last_tokens: dict[tuple[str, int], int] = {}
        self._renewals = ShardThreads("renewal")
        self._stopped = threading.Event()
        self.last_active_at = math.inf
        """The monotonic time of the last loop iteration."""

    def track(self, in_flight: InFlight) -> None:
        """Start renewing a lease."""
        key = in_flight.queue.name, in_flight.shard
        self._last_tokens[key] = max(self._last_tokens.get(key, 0), in_flight.lease.token)
        self._leases[id(in_flight)] = in_flight

    def untrack(self, in_flight: InFlight) -> None:
        """Stop renewing a lease."""
        self._leases.pop(id(in_flight), None)

    def abandon(self, predicate: Callable[[InFlight], bool]) -> None:
        """Stop renewing the leases that match `predicate`, so that they expire.

        Only leases whose handlers are running are affected.
        """
        for in_flight in list(self._leases.values()):
            if (
                in_flight.started_at is not None
                and in_flight.settlement is None
                and predicate(in_flight)
            ):
                self.untrack(in_flight)

    @property
    def is_idle(self) -> bool:
        """Whether there are no leases to renew."""
        return not self._leases

    def stop(self) -> None:
        """Stop the thread and all renewals."""
        self._stopped.set()

    def run(self) -> None:
        """Renew until stopped."""
        tick = max(min(self._visibility_seconds.values()) / 6, MIN_TICK_SECONDS)
        while not self._stopped.wait(min(tick, MAX_TICK_SECONDS)):
            self.last_active_at = time.monotonic()
            try:
                self._check_timeouts()
                self._renew_due()
                self._send_heartbeat_if_due()
            except Exception:
                # Keep running, because the other leases still need to be renewed.
                log.exception(
                    "Unexpected error in the lease renewer", extra={"action": "lease_keeper_failed"}
                )

    def by_shard(self) -> dict[tuple[str, int], list[InFlight]]:
        """Return the tracked leases, grouped by queue and shard."""
        result: dict[tuple[str, int], list[InFlight]] = {}
        for in_flight in list(self._leases.values()):
            result.setdefault((in_flight.queue.name, in_flight.shard), []).append(in_flight)
        return result

    def running(self, leases: list[InFlight] | None = None) -> list[tuple[Delivery, float]]:
        """Return `(delivery, seconds)` for each running message, longest first."""
        now, result = time.monotonic(), []
        for in_flight in list(self._leases.values()) if leases is None else leases:
            # The order of these reads matters. See `_check_timeouts`.
            settlement, started_at = in_flight.settlement, in_flight.started_at
            if settlement is None and started_at is not None:
                unfinished = in_flight.deliveries[in_flight.acknowledged :]
                result += [(delivery, now - started_at) for delivery in unfinished]
        return sorted(result, key=lambda item: item[1], reverse=True)

    def release_all(self) -> int:
        """Release all of this worker's leases without counting their deliveries.

        This includes the leases of a fetch that has had no reply yet, but not the leases of
        timed-out handlers. Return the number of leases released.
        """
        counts: list[int] = []
        threads = ShardThreads("release")
        in_use = [
            (name, shard)
            for name in self._transports
            for shard in range(conf.get_config(name).shards.layout.in_use)
        ]
        for name, shard in dict.fromkeys([*in_use, *self.by_shard()]):
            threads.run(name, shard, partial(self._release_shard, name, shard, counts.append))
        threads.join()
        return sum(counts)

    def _release_shard(self, name: str, shard: int, add_count: Callable[[int], None]) -> None:
        transport, prefix = self._transports[name], conf.get_config(name).shards.prefix(shard)
        held = [item for item in self.by_shard().get((name, shard), ()) if not item.is_lost]
        for chunk in calls.chunked(held, calls.MAX_LEASES_PER_CALL):
            releases = [item.settlement or _interrupted_settlement(item) for item in chunk]
            history = encode_history(conf.get_config(name).history, chunk, releases)
            with _log_release_errors(name, shard, has_leases=True):
                call = calls.turn(
                    prefix, self._worker_id, releases, 0, visibility_ms=1, history=history
                )
                add_count(sum(settled.word == "ok" for settled in transport.perform(call).settled))
        with _log_release_errors(name, shard, has_leases=bool(held)):
            # Stop fetches that are still in transit from claiming messages that nobody would
            # handle.
            token = self._last_tokens.get((name, shard), 0)
            add_count(transport.recover(self._worker_id, token, calls.ALL_FETCHES, prefix=prefix))

    def _renew_due(self) -> None:
        now = time.monotonic()
        for (name, shard), leases in self.by_shard().items():
            visibility = self._visibility_seconds[name]
            due = [
                in_flight
                for in_flight in leases
                if not in_flight.is_lost and now - in_flight.renewed_at >= visibility / 3
            ]
            if due:
                self._renewals.run(name, shard, partial(self._renew, name, shard, due, visibility))

    def _renew(self, name: str, shard: int, due: list[InFlight], visibility: float) -> None:
        requested_at = time.monotonic()
        leases = [in_flight.lease for in_flight in due]
        transport, prefix = self._transports[name], due[0].queue.shards.prefix(shard)
        try:
            lost = {lease.token for lease in transport.renew(leases, visibility, prefix=prefix)}
        except GroupQueueError as error:
            self._outages[name, shard].record_failure(error)
            # The leases remain valid until they expire, even if the server is unreachable.
            mark_lost(
                (in_flight for in_flight in due if requested_at >= in_flight.expires_at),
                self._send_signal,
            )
            return
        self._outages[name, shard].record_success()
        for in_flight in due:
            if in_flight.lease.token not in lost:
                in_flight.renewed_at = requested_at
                in_flight.expires_at = requested_at + visibility
        # A lease may be missing because it was just settled. The fetch reply shows whether it was
        # lost.
        mark_lost(
            (item for item in due if item.lease.token in lost and item.settlement is None),
            self._send_signal,
        )

    def _check_timeouts(self) -> None:
        now = time.monotonic()
        reported: set[tuple[str, float]] = set()
        for in_flight in list(self._leases.values()):
            # Read in this order, because `executor.advance` writes in the reverse order.
            handler, settlement, started_at = (
                in_flight.handler,
                in_flight.settlement,
                in_flight.started_at,
            )
            if handler is None or settlement is not None or started_at is None:
                continue
            limit = handler.timeout_for(in_flight.queue)
            if limit is None or now - started_at <= limit:
                continue
            if in_flight.is_mixable and (handler.topic, started_at) in reported:
                self.untrack(in_flight)  # Another lease of the same call.
            else:
                reported.add((handler.topic, started_at))
                self._on_timeout(in_flight)


def _interrupted_settlement(in_flight: InFlight) -> Settlement:
    """Return a settlement that acknowledges finished messages and releases the rest."""
    # With `once`, what the running call has acknowledged is about to be rolled back.
    is_atomic = in_flight.handler is not None and in_flight.handler.once
    done = in_flight.done if is_atomic else in_flight.acknowledged
    return Settlement.ack(in_flight.lease, done) if done else Settlement.release(in_flight.lease)


def mark_lost(leases: Iterable[InFlight], send_signal: Callable[..., None] = signals.send) -> None:
    """Mark leases as lost and send lease_lost once for each delivery."""
    for in_flight in leases:
        if in_flight.is_lost:
            continue
        in_flight.is_lost = True
        for delivery in in_flight.deliveries:
            delivery.mark_lost()
            send_signal(signals.lease_lost, get_handler(delivery.topic), delivery=delivery)


@contextlib.contextmanager
def _log_release_errors(queue: str, shard: int, *, has_leases: bool) -> Iterator[None]:
    """Log and suppress a failure to release leases, so that other shards are still tried.

    `has_leases` is False if the worker doesn't know of any leases on the shard. It may still hold
    some from a fetch that got no reply.
    """
    try:
        yield
    except GroupQueueError as error:
        log.log(
            logging.WARNING if has_leases else logging.INFO,
            "Could not release the leases in %s; leaving them to expire: %s",
            describe_shard(queue, shard),
            error,
            extra={"action": "hand_back_failed", "queue": queue, "shard": shard},
        )
