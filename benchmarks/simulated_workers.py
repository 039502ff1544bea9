"""How are a thousand workers simulated in one thread?

Each has the product's own Round, Sources and Watch, which say when it asks which shard. Only the
threads are replaced, by one loop, and handlers take no time or never end.
"""

from __future__ import annotations

import heapq
import itertools
import random
import selectors
import socket
import time
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import cast
from urllib.parse import urlsplit

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.transport.connections import get_transport
from groupqueue.worker.dispatch.shard_client import LONGEST_IDLE_SECONDS, Demand, Source
from groupqueue.worker.dispatch.shard_rotation import Round
from groupqueue.worker.in_flight import never
from groupqueue.worker.leases import LeaseKeeper
from groupqueue.worker.metrics import WorkDone
from groupqueue.worker.options import ClaimShares, WorkerOptions
from groupqueue.worker.services.heartbeats import HEARTBEAT_SECONDS, REGISTRY_KEPT_MS

# As many fields as a real worker tells.
ABOUT: dict[str, str | int] = {f"field-{number}": "12345678" for number in range(11)}


class Fleet:
    """Light workers on one queue, and the loop that runs them."""

    def __init__(self, queue: str, url: str, size: int) -> None:
        self.config, self.transport = conf.get_config(queue), get_transport(queue)
        self.claimed_at: list[float] = []
        self.late_seconds: list[float] = []
        self.hinted_turns = 0
        self.keeps_messages = False
        """Whether a worker that claims a message stays busy with it."""
        self._address = urlsplit(url)
        self._selector = selectors.DefaultSelector()
        self._free: list[socket.socket] = []
        self._agenda: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self.workers = [LightWorker(self, f"light-{number}") for number in range(size)]
        for worker in self.workers:
            worker.beat_in(0)
        for worker in self.workers:
            self.at(time.monotonic() + random.uniform(0, HEARTBEAT_SECONDS), worker.beat)  # noqa: S311

    def at(self, moment: float, action: Callable[[], None]) -> None:
        """Do something at a moment of the monotonic clock."""
        heapq.heappush(self._agenda, (moment, next(self._numbers), action))

    def run(self, seconds: float, until: Callable[[], object] = never) -> None:
        """Let the workers work for so long, or until a condition holds."""
        end = time.monotonic() + seconds
        while (now := time.monotonic()) < end and not until():
            if self._agenda[0][0] <= now:
                moment, _, action = heapq.heappop(self._agenda)
                self.late_seconds.append(now - moment)
                action()
            for key, _ in self._selector.select(min(self._agenda[0][0], end) - now):
                connection = cast(socket.socket, key.fileobj)
                self._selector.unregister(connection)
                self._free.append(connection)
                key.data(is_hinted=connection.recv(1024).startswith(b"*2"))

    def listen(self, source: Source, then: Callable[..., None]) -> None:
        """Wait for a hint until the shard's next look, on a connection of its own."""
        address = self._address.hostname, self._address.port or 0
        connection = self._free.pop() if self._free else socket.create_connection(address)
        seconds = min(max(source.next_due - time.monotonic(), 0.001), LONGEST_IDLE_SECONDS)
        prefix = self.config.shards.prefix(source.shard)
        connection.sendall(f"BLPOP {prefix}:wake {seconds:.3f}\r\n".encode())
        self._selector.register(connection, selectors.EVENT_READ, then)

    def close(self) -> None:
        """Close the connections that wait, or have waited."""
        waiting = [cast(socket.socket, key.fileobj) for key in self._selector.get_map().values()]
        for connection in (*self._free, *waiting):
            connection.close()
        self._selector.close()


class LightWorker:
    """A worker with --concurrency 1."""

    def __init__(self, fleet: Fleet, name: str) -> None:
        self.is_busy = False
        self._fleet, self._name = fleet, name
        self._wakes_at = 0.0
        self._round = Round(
            Source(
                fleet.config,
                fleet.transport,
                cast(LeaseKeeper, SimpleNamespace(let_go=lambda _: None)),
                worker_id=name,
                shares=ClaimShares(WorkerOptions(queues=()), fleet.config),
                visibility_seconds=3600,
                work=WorkDone(),
            )
        )

    def beat(self) -> None:
        """Send the heartbeats that are due, from now on."""
        self._fleet.at(time.monotonic() + HEARTBEAT_SECONDS, self.beat)
        for shard in sorted({0} | self._round.watch.next_visits()):
            self.beat_in(shard)
        self._pump()

    def beat_in(self, shard: int) -> None:
        """Send one heartbeat."""
        fields = ABOUT if shard else ABOUT | self._round.news(is_idle=not self.is_busy)
        call = partial(
            calls.heartbeat, worker_id=self._name, fields=fields, kept_ms=REGISTRY_KEPT_MS
        )
        flow = self._fleet.config.shards.at(shard, call)
        answer = calls.run_flow(flow, self._fleet.transport.perform, time.sleep)
        if not shard:
            for source in self._round.hear(answer):
                source.next_due, source.is_hinted = 0.0, True

    def _pump(self) -> None:
        self._round.follow()
        now = time.monotonic()
        for source, _ in self._round.candidates(now, has_room=not self.is_busy):
            if source.is_hinted or not self.is_busy:
                self._turn(source)
        if self.is_busy:
            return
        for source in self._round.served:
            if source.is_to_listen(now):
                source.is_listening = True
                self._fleet.listen(source, partial(self._heard, source))
        if (due := min(source.next_due for source in self._round.served)) != self._wakes_at:
            self._wakes_at = max(due, now)
            self._fleet.at(self._wakes_at, self._pump)

    def _turn(self, source: Source) -> None:
        self._fleet.hinted_turns += source.is_hinted
        room = int(not self.is_busy)
        for claim in source.begin_turn(Demand(room, room, None, never)).result():
            self._fleet.claimed_at.append(time.monotonic())
            self.is_busy = self._fleet.keeps_messages
            if not self.is_busy:
                in_flight = claim()
                in_flight.settlement = Settlement.ack(in_flight.lease)
                source.finished.append(in_flight)
                self._turn(source)

    def _heard(self, source: Source, *, is_hinted: bool) -> None:
        source.is_listening = False
        if is_hinted:
            source.next_due, source.is_hinted = 0.0, True
            self._pump()
        else:  # in its turn: on a busy machine the loop falls behind
            self._fleet.at(time.monotonic(), self._pump)
