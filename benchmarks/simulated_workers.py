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
from groupqueue.worker.dispatch.shard_client import MAX_IDLE_SECONDS, Demand, ShardClient
from groupqueue.worker.dispatch.shard_rotation import ShardRotation
from groupqueue.worker.in_flight import always_false
from groupqueue.worker.leases import LeaseRenewer
from groupqueue.worker.metrics import HandlerMetrics
from groupqueue.worker.options import ClaimShares, WorkerOptions
from groupqueue.worker.services.heartbeats import HEARTBEAT_SECONDS, REGISTRY_TTL_MS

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

    def run(self, seconds: float, until: Callable[[], object] = always_false) -> None:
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
                key.data(has_wakeup=connection.recv(1024).startswith(b"*2"))

    def listen(self, client: ShardClient, then: Callable[..., None]) -> None:
        """Wait for a hint until the shard's next look, on a connection of its own."""
        address = self._address.hostname, self._address.port or 0
        connection = self._free.pop() if self._free else socket.create_connection(address)
        seconds = min(max(client.next_due - time.monotonic(), 0.001), MAX_IDLE_SECONDS)
        prefix = self.config.shards.prefix(client.shard)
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
        self._round = ShardRotation(
            ShardClient(
                fleet.config,
                fleet.transport,
                cast(LeaseRenewer, SimpleNamespace(untrack=lambda _: None)),
                worker_id=name,
                shares=ClaimShares(WorkerOptions(queues=()), fleet.config),
                visibility_seconds=3600,
                metrics=HandlerMetrics(),
            )
        )

    def beat(self) -> None:
        """Send the heartbeats that are due, from now on."""
        self._fleet.at(time.monotonic() + HEARTBEAT_SECONDS, self.beat)
        for shard in sorted({0} | self._round.assignment.next_heartbeat_shards()):
            self.beat_in(shard)
        self._pump()

    def beat_in(self, shard: int) -> None:
        """Send one heartbeat."""
        fields = ABOUT if shard else ABOUT | self._round.get_peer_fields(is_idle=not self.is_busy)
        call = partial(
            calls.heartbeat, worker_id=self._name, fields=fields, kept_ms=REGISTRY_TTL_MS
        )
        flow = self._fleet.config.shards.at(shard, call)
        answer = calls.run_flow(flow, self._fleet.transport.perform, time.sleep)
        if not shard:
            for client in self._round.update_from_heartbeat(answer):
                client.next_due, client.has_wakeup = 0.0, True

    def _pump(self) -> None:
        self._round.sync_layout()
        now = time.monotonic()
        for client, _ in self._round.candidates(now, has_capacity=not self.is_busy):
            if client.has_wakeup or not self.is_busy:
                self._turn(client)
        if self.is_busy:
            return
        for client in self._round.active:
            if client.should_listen(now):
                client.is_listening = True
                self._fleet.listen(client, partial(self._heard, client))
        if (due := min(client.next_due for client in self._round.active)) != self._wakes_at:
            self._wakes_at = max(due, now)
            self._fleet.at(self._wakes_at, self._pump)

    def _turn(self, client: ShardClient) -> None:
        self._fleet.hinted_turns += client.has_wakeup
        room = int(not self.is_busy)
        for claim in client.start_fetch(Demand(room, room, None, always_false)).result():
            self._fleet.claimed_at.append(time.monotonic())
            self.is_busy = self._fleet.keeps_messages
            if not self.is_busy:
                in_flight = claim()
                in_flight.settlement = Settlement.ack(in_flight.lease)
                client.finished.append(in_flight)
                self._turn(client)

    def _heard(self, client: ShardClient, *, has_wakeup: bool) -> None:
        client.is_listening = False
        if has_wakeup:
            client.next_due, client.has_wakeup = 0.0, True
            self._pump()
        else:  # in its turn: on a busy machine the loop falls behind
            self._fleet.at(time.monotonic(), self._pump)
