"""How leases stay alive while handlers run: renewal, loss, time limits."""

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
from groupqueue.worker.logs import OutageLogger, place
from groupqueue.worker.shard_threads import ShardThreads

log = logging.getLogger("groupqueue.worker")

SHORTEST_TICK_SECONDS = 0.02
# Half the shortest schedule interval, so that each tick is published before the next is due.
LONGEST_TICK_SECONDS = 0.5


class LeaseRenewer(threading.Thread):
    """Renews this process's leases on connections that nothing else uses.

    Handlers may block everything else; a Redis error only costs one round, since a
    lease is renewed at a third of its timeout: two renewals may fail before it ends.
    What there is to tell is told by `tell`, which must not block either.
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
        beat_if_due: Callable[[], None],
    ) -> None:
        """`beat_if_due` is called between the renewals, at least once a second."""
        super().__init__(name="groupqueue-lease-renewer", daemon=True)
        self._worker_id = worker_id
        self._transports = transports
        self._visibility_seconds = visibility_seconds
        self._outages = outages
        self._on_overdue = on_timeout
        self._tell = send_signal
        self._beat_if_due = beat_if_due
        self._kept: dict[int, InFlight] = {}
        self._last_tokens: dict[tuple[str, int], int] = {}
        self._renewals = ShardThreads("renewal")
        self._stopped = threading.Event()
        self.moved_at = math.inf
        """When this thread was last seen moving, monotonic."""

    def keep(self, in_flight: InFlight) -> None:
        """Keep a message's lease alive from now on."""
        where = in_flight.queue.name, in_flight.shard
        self._last_tokens[where] = max(self._last_tokens.get(where, 0), in_flight.lease.token)
        self._kept[id(in_flight)] = in_flight

    def untrack(self, in_flight: InFlight) -> None:
        """Stop renewing: the message is settled."""
        self._kept.pop(id(in_flight), None)

    def let_run_out(self, is_meant: Callable[[InFlight], bool]) -> None:
        """Stop renewing leases whose handlers are running, without handing them back."""
        for in_flight in list(self._kept.values()):
            if (
                in_flight.started_at is not None
                and in_flight.settlement is None
                and is_meant(in_flight)
            ):
                self.untrack(in_flight)

    @property
    def is_idle(self) -> bool:
        """Whether no lease is kept alive."""
        return not self._kept

    def stop(self) -> None:
        """End the thread; leases are not renewed any more."""
        self._stopped.set()

    def run(self) -> None:
        """Renew until stopped."""
        tick = max(min(self._visibility_seconds.values()) / 6, SHORTEST_TICK_SECONDS)
        while not self._stopped.wait(min(tick, LONGEST_TICK_SECONDS)):
            self.moved_at = time.monotonic()
            try:
                self._watch_time_limits()
                self._renew_due()
                self._beat_if_due()
            except Exception:
                # Whatever it was, the other leases still need renewing.
                log.exception(
                    "the lease keeper met an error", extra={"action": "lease_keeper_failed"}
                )

    def by_shard(self) -> dict[tuple[str, int], list[InFlight]]:
        """Return the leases that are kept, by queue and shard."""
        found: dict[tuple[str, int], list[InFlight]] = {}
        for in_flight in list(self._kept.values()):
            found.setdefault((in_flight.queue.name, in_flight.shard), []).append(in_flight)
        return found

    def running(self, among: list[InFlight] | None = None) -> list[tuple[Delivery, float]]:
        """Return the messages that handlers are at, and for how many seconds, longest first."""
        now, found = time.monotonic(), []
        for in_flight in list(self._kept.values()) if among is None else among:
            # Read in this order: see `_watch_time_limits`.
            settlement, started_at = in_flight.settlement, in_flight.started_at
            if settlement is None and started_at is not None:
                unfinished = in_flight.deliveries[in_flight.acknowledged :]
                found += [(delivery, now - started_at) for delivery in unfinished]
        return sorted(found, key=lambda one: one[1], reverse=True)

    def hand_back(self) -> int:
        """Release all leases of this worker, uncounted; return how many were handed back.

        Those of a turn whose reply has not come are among them, those of overdue
        handlers are not.
        """
        counts: list[int] = []
        errands = ShardThreads("release")
        in_use = [
            (name, shard)
            for name in self._transports
            for shard in range(conf.get_config(name).shards.layout.in_use)
        ]
        for name, shard in dict.fromkeys([*in_use, *self.by_shard()]):
            errands.run(name, shard, partial(self._hand_back, name, shard, counts.append))
        errands.finish()
        return sum(counts)

    def _hand_back(self, name: str, shard: int, count: Callable[[int], None]) -> None:
        transport, prefix = self._transports[name], conf.get_config(name).shards.prefix(shard)
        releases = [
            in_flight.settlement or _unfinished(in_flight)
            for in_flight in self.by_shard().get((name, shard), ())
            if not in_flight.is_lost
        ]
        for chunk in calls.chunked(releases, calls.MAX_LEASES_PER_CALL):
            with _lapse_of_hand_back(name, shard, is_known=True):
                call = calls.turn(prefix, self._worker_id, chunk, 0, visibility_ms=1)
                count(sum(settled.word == "ok" for settled in transport.perform(call).settled))
        with _lapse_of_hand_back(name, shard, is_known=bool(releases)):
            # No turn that is still on its way may claim what would not be handled.
            token = self._last_tokens.get((name, shard), 0)
            count(transport.recover(self._worker_id, token, calls.ALL_FETCHES, prefix=prefix))

    def _renew_due(self) -> None:
        now = time.monotonic()
        for (name, shard), kept in self.by_shard().items():
            visibility = self._visibility_seconds[name]
            due = [
                in_flight
                for in_flight in kept
                if not in_flight.is_lost and now - in_flight.renewed_at >= visibility / 3
            ]
            if due:
                self._renewals.run(name, shard, partial(self._renew, name, shard, due, visibility))

    def _renew(self, name: str, shard: int, due: list[InFlight], visibility: float) -> None:
        asked_at = time.monotonic()
        leases = [in_flight.lease for in_flight in due]
        transport, prefix = self._transports[name], due[0].queue.shards.prefix(shard)
        try:
            lost = {lease.token for lease in transport.renew(leases, visibility, prefix=prefix)}
        except GroupQueueError as error:
            self._outages[name, shard].failed(error)
            # The server may be gone, the leases are not until their time is up.
            mark_lost(
                (in_flight for in_flight in due if asked_at >= in_flight.expires_at), self._tell
            )
            return
        self._outages[name, shard].answered()
        for in_flight in due:
            if in_flight.lease.token not in lost:
                in_flight.renewed_at = asked_at
                in_flight.expires_at = asked_at + visibility
        # A message being settled may be gone for good reason: the settlement's answer tells.
        mark_lost((h for h in due if h.lease.token in lost and h.settlement is None), self._tell)

    def _watch_time_limits(self) -> None:
        now = time.monotonic()
        for in_flight in list(self._kept.values()):
            # Read in this order: `executor.advance` changes them in the opposite one.
            handler, settlement, started_at = (
                in_flight.handler,
                in_flight.settlement,
                in_flight.started_at,
            )
            if handler is None or settlement is not None or started_at is None:
                continue
            limit = handler.timeout_for(in_flight.queue)
            if limit is not None and now - started_at > limit:
                self._on_overdue(in_flight)


def _unfinished(in_flight: InFlight) -> Settlement:
    """Hand back what a handler has not finished."""
    done = in_flight.acknowledged
    return Settlement.ack(in_flight.lease, done) if done else Settlement.release(in_flight.lease)


def mark_lost(losses: Iterable[InFlight], send_signal: Callable[..., None] = signals.send) -> None:
    """Note leases as gone and tell of it, once each."""
    for in_flight in losses:
        if in_flight.is_lost:
            continue
        in_flight.is_lost = True
        for delivery in in_flight.deliveries:
            delivery.mark_lost()
            send_signal(signals.lease_lost, get_handler(delivery.topic), delivery=delivery)


@contextlib.contextmanager
def _lapse_of_hand_back(queue: str, shard: int, *, is_known: bool) -> Iterator[None]:
    """Go on with the other leases when some cannot be handed back.

    `is_known`: whether there are any; else there might be, of a turn without an answer.
    """
    try:
        yield
    except GroupQueueError as error:
        log.log(
            logging.WARNING if is_known else logging.INFO,
            "leases of %s could not be handed back and run out: %s",
            place(queue, shard),
            error,
            extra={"action": "hand_back_failed", "queue": queue, "shard": shard},
        )
