"""Simulate a large number of workers in a single thread.

The real shard rotation and shard clients decide when each worker polls each shard. An event loop
replaces the threads, and handlers either return immediately or never finish.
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
from typing import cast
from urllib.parse import urlsplit

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.transport.connections import get_transport
from groupqueue.worker.dispatch.shard_client import MAX_IDLE_SECONDS, ShardClient
from groupqueue.worker.dispatch.shard_rotation import ShardRotation
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.leases import Source
from groupqueue.worker.options import ClaimShares, WorkerOptions
from groupqueue.worker.scoreboard import Scoreboard
from groupqueue.worker.services.heartbeats import HEARTBEAT_SECONDS, REGISTRY_TTL_MS

# The same number of fields as in a real worker's heartbeat.
HEARTBEAT_FIELDS: dict[str, str | int] = {f"field-{number}": "12345678" for number in range(11)}


class Fleet:
    """The simulated workers of one queue, and the event loop that runs them."""

    def __init__(self, queue: str, url: str, size: int) -> None:
        self.config, self.transport = conf.get_config(queue), get_transport(queue)
        self.claimed_at: list[float] = []
        self.late_seconds: list[float] = []
        self.wakeup_fetches = 0
        self.handlers_block = False
        """Whether workers stay busy indefinitely after claiming a message."""
        self.scoreboard = Scoreboard()
        """Shared by all workers, because each scoreboard reserves a large address range."""
        self._address = urlsplit(url)
        self._selector = selectors.DefaultSelector()
        self._free: list[socket.socket] = []
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self.workers = [SimulatedWorker(self, f"light-{number}") for number in range(size)]
        for worker in self.workers:
            worker.send_heartbeat(0)
        for worker in self.workers:
            self.at(time.monotonic() + random.uniform(0, HEARTBEAT_SECONDS), worker.beat)  # noqa: S311

    def at(self, when: float, action: Callable[[], None]) -> None:
        """Schedule a callback to run at the given `time.monotonic()` timestamp."""
        heapq.heappush(self._timers, (when, next(self._numbers), action))

    def run(self, seconds: float, until: Callable[[], object] = lambda: False) -> None:
        """Run the loop for `seconds`, or until the condition is true."""
        end = time.monotonic() + seconds
        while (now := time.monotonic()) < end and not until():
            if self._timers[0][0] <= now:
                when, _, action = heapq.heappop(self._timers)
                self.late_seconds.append(now - when)
                action()
            for key, _ in self._selector.select(min(self._timers[0][0], end) - now):
                connection = cast(socket.socket, key.fileobj)
                self._selector.unregister(connection)
                self._free.append(connection)
                key.data(has_wakeup=connection.recv(1024).startswith(b"*2"))

    def listen(self, client: ShardClient, callback: Callable[..., None]) -> None:
        """Wait for a wake-up signal on a dedicated connection, until the next poll is due."""
        address = self._address.hostname, self._address.port or 0
        connection = self._free.pop() if self._free else socket.create_connection(address)
        seconds = min(max(client.next_due - time.monotonic(), 0.001), MAX_IDLE_SECONDS)
        prefix = self.config.shards.prefix(client.shard)
        connection.sendall(f"BLPOP {prefix}:wake {seconds:.3f}\r\n".encode())
        self._selector.register(connection, selectors.EVENT_READ, callback)

    def close(self) -> None:
        """Close the wake-up connections and the scoreboard."""
        waiting = [cast(socket.socket, key.fileobj) for key in self._selector.get_map().values()]
        for connection in (*self._free, *waiting):
            connection.close()
        self._selector.close()
        self.scoreboard.close()


class SimulatedWorker:
    """A simulated worker with a concurrency of 1."""

    def __init__(self, fleet: Fleet, name: str) -> None:
        self.is_busy = False
        self._fleet, self._name = fleet, name
        self._wakes_at = 0.0
        self._table = LeaseTable(scoreboard=fleet.scoreboard)
        self._rotation = ShardRotation(
            ShardClient(
                Source(fleet.config, 0, visibility_seconds=3600),
                fleet.transport,
                self._table,
                worker_id=name,
                shares=ClaimShares(WorkerOptions(queues=()), fleet.config),
            )
        )

    def beat(self) -> None:
        """Send the heartbeats that are due and schedule the next ones."""
        self._fleet.at(time.monotonic() + HEARTBEAT_SECONDS, self.beat)
        for shard in sorted({0} | self._rotation.assignment.next_heartbeat_shards()):
            self.send_heartbeat(shard)
        self._dispatch()

    def send_heartbeat(self, shard: int) -> None:
        """Send one heartbeat."""
        fields = (
            HEARTBEAT_FIELDS
            if shard
            else HEARTBEAT_FIELDS | self._rotation.get_peer_fields(is_idle=not self.is_busy)
        )
        call = partial(
            calls.worker.heartbeat,
            worker_id=self._name,
            fields=fields,
            retention_ms=REGISTRY_TTL_MS,
        )
        flow = self._fleet.config.shards.at(shard, call)
        reply = calls.run_flow(flow, self._fleet.transport.perform, time.sleep)
        if not shard:
            for client in self._rotation.update_from_heartbeat(reply):
                client.next_due, client.has_wakeup = 0.0, True

    def _dispatch(self) -> None:
        self._rotation.sync_layout()
        now = time.monotonic()
        for client, _ in self._rotation.candidates(now, has_capacity=not self.is_busy):
            if client.has_wakeup or not self.is_busy:
                self._fetch(client)
        if self.is_busy:
            return
        for client in self._rotation.active:
            if client.should_listen(now):
                client.is_listening = True
                self._fleet.listen(client, partial(self._on_wakeup, client))
        if (due := min(client.next_due for client in self._rotation.active)) != self._wakes_at:
            self._wakes_at = max(due, now)
            self._fleet.at(self._wakes_at, self._dispatch)

    def _fetch(self, client: ShardClient) -> None:
        self._fleet.wakeup_fetches += client.has_wakeup
        capacity = int(not self.is_busy)
        client.finish_fetch(client.start_fetch(capacity, capacity))
        for owned in self._table.take_claimed():
            self._fleet.claimed_at.append(time.monotonic())
            self.is_busy = self._fleet.handlers_block
            if not self.is_busy:
                self._table.resolve(owned, Settlement.ack(owned.lease))
                self._fetch(client)

    def _on_wakeup(self, client: ShardClient, *, has_wakeup: bool) -> None:
        client.is_listening = False
        if has_wakeup:
            client.next_due, client.has_wakeup = 0.0, True
            self._dispatch()
        else:  # Queue behind earlier timers, because the loop can fall behind on a busy machine.
            self._fleet.at(time.monotonic(), self._dispatch)
