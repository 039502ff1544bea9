"""Tests that resharding never loses, duplicates or reorders messages under concurrency.

Publishers, workers and two resharding runs are simulated as flows, interleaved by a random seed.
"""

from __future__ import annotations

import dataclasses
import itertools
import os
import random
from collections import defaultdict
from typing import Any

import pytest
import redis

from groupqueue import get_queue
from groupqueue.core import calls
from groupqueue.core.calls import Flow, Settlement
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions, Lease
from groupqueue.core.operations.resharding import Resharding
from groupqueue.core.shard_layout import colocate_id
from groupqueue.core.shard_router import Batch, Shards
from groupqueue.exceptions import GroupQueueError
from groupqueue.transport.connections import get_transport
from tests.shards.conftest import Configure

SHARD_COUNTS = [(1, 3), (2, 4), (3, 2), (4, 1)]
SEEDS = range(len(SHARD_COUNTS) * int(os.environ.get("FUZZ_TIMES", "1")))
HOUR_MS = 3_600_000


class Simulation:
    """Simulated queue clients and the messages that they have processed."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.former, self.to = SHARD_COUNTS[seed % len(SHARD_COUNTS)]
        self.prefixes = Shards("default", max(self.former, self.to)).prefixes
        self.published: dict[str, list[str]] = defaultdict(list)
        self.ended: dict[str, list[str]] = defaultdict(list)
        self.dead: dict[str, list[str]] = defaultdict(list)
        self.scheduled: list[str] = []
        self.tokens: dict[bytes, int] = defaultdict(int)
        self.leased: set[bytes] = set()
        self.is_running = True

    def publisher(self, name: str, *, from_rows: bool = False) -> Flow[None]:
        shards, repeatable = Shards("default", self.former), []
        while self.is_running:
            new = [self._message(name) for _ in range(self.random.randint(1, 4))]
            duplicates = self.random.sample(repeatable, min(2, len(repeatable)))
            yield from shards.spread(
                [*(duplicates if from_rows else map(_duplicate, duplicates)), *new]
            )
            for message in new:
                options = message.options or EnvelopeOptions()
                (self.scheduled if options.due else self.published[message.group]).append(
                    message.id
                )
                repeatable += [message] * bool(from_rows or options.dedup_key)

    def canceller(self) -> Flow[None]:
        shards = Shards("default", self.former)
        while self.is_running:
            yield 0.0
            if len(self.scheduled) > 10:
                message_id = self.scheduled.pop(self.random.randrange(10))
                flow = shards.run_for_message(
                    message_id, lambda p, i=message_id: calls.scheduling.cancel(p, i), "ok".__eq__
                )
                assert (yield from flow) == "ok"

    def worker(self) -> Flow[None]:
        for prefix in itertools.cycle(self.prefixes):
            if not self.is_running:
                return
            yield from self.fetch(prefix, 3)

    def fetch(self, prefix: str, want: int) -> Flow[None]:
        leases = (yield calls.worker.fetch(prefix, "w", [], want, visibility_ms=HOUR_MS)).leases
        settlements = [self._handle(lease) for lease in leases]
        result = yield calls.worker.fetch(prefix, "w", settlements, 0, visibility_ms=1)
        assert all(settled.word == "ok" for settled in result.settled)
        self.leased -= {lease.key for lease in leases}

    def resharder(self) -> Flow[None]:
        """Reshard with random crashes, restarts and duplicated calls."""
        yield from (0.0 for _ in range(30))
        while self.is_running:
            replicated = self.prefixes[::2].__contains__
            resharding = Resharding(Shards("default"), self.to, str, has_replicas=replicated)
            flow, reply = resharding.flow(allow_previous=True), None
            try:
                while self.random.random() > 0.01:
                    step = _advance(flow, reply)
                    for _ in range(self.random.choice((1, 1, 1, 2))):
                        try:
                            reply = yield step
                        except GroupQueueError as error:
                            reply = error
            except StopIteration:
                yield from (0.0 for _ in range(10))
                self.is_running = False

    def run(self, **flows: Flow[None]) -> None:
        steps = {name: next(flow) for name, flow in flows.items()}
        while steps:
            name = self.random.choice(list(steps))
            try:
                reply = self._perform(name, steps.pop(name))
            except GroupQueueError as error:
                reply = error
            try:
                steps[name] = _advance(flows[name], reply)
            except StopIteration:
                continue

    def _perform(self, name: str, step: Any) -> Any:
        if isinstance(step, Batch):
            prefix, route, envelopes = step
            if name != "outbox":
                return get_transport().publish_envelopes(envelopes, prefix=prefix, route=route)
            step = calls.publish.publish_rows(
                prefix, envelopes, database="db", read_ms=2**50, route=route
            )
        if isinstance(step, float):
            return None
        return get_transport().perform(dataclasses.replace(step, replicas=0))

    def _message(self, name: str) -> Envelope:
        message_id, group = new_id(), f"{name}-{self.random.randrange(12)}"
        keyed = EnvelopeOptions(dedup_key=str(self.random.random()), dedup_ms=HOUR_MS, digest="d")
        options = self.random.choice([None, None, None, keyed, EnvelopeOptions(due=f"+{HOUR_MS}")])
        if options is keyed and self.random.random() < 0.5:
            message_id = group = colocate_id(message_id, keyed.dedup_key)
        elif options is None and self.random.random() < 0.2:
            group, options = f"concurrent-{self.random.randrange(3)}", EnvelopeOptions(width=3)
        return Envelope(message_id, group, self.random.randrange(5), b'["t",1]', options)

    def _handle(self, lease: Lease) -> Settlement:
        assert lease.key not in self.leased
        assert lease.token > self.tokens[lease.key]
        self.leased.add(lease.key)
        self.tokens[lease.key] = lease.token
        if self.is_running and self.random.random() < 0.3:
            return Settlement.retry(lease, 0, "boom")
        self.ended[lease.group].append(lease.id)
        if self.random.random() < 0.8:
            return Settlement.ack(lease)
        self.dead[lease.group].append(lease.id)
        return Settlement.dead(lease, "why")


def _advance(flow: Flow[Any], reply: Any) -> Any:
    return flow.throw(reply) if isinstance(reply, GroupQueueError) else flow.send(reply)


def _duplicate(original: Envelope) -> Envelope:
    message_id = colocate_id(new_id(), original.options.dedup_key)
    return original._replace(
        id=message_id, group=message_id if original.group == original.id else original.group
    )


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_messages_are_handled_once_in_order_during_resharding(
    seed: int, configure: Configure, default_client: redis.Redis
) -> None:
    simulation = Simulation(seed)
    configure(simulation.former)
    get_queue().snapshot()
    for prefix in simulation.prefixes[: simulation.former]:  # The servers' clocks differ by days.
        ahead_s = default_client.time()[0] + simulation.random.randrange(10**6)
        default_client.set(f"{prefix}:fence", ahead_s * 10**6)

    simulation.run(
        publisher=simulation.publisher("a"),
        outbox=simulation.publisher("b", from_rows=True),
        canceller=simulation.canceller(),
        worker=simulation.worker(),
        another=simulation.worker(),
        resharder=simulation.resharder(),
        rival=simulation.resharder(),
    )

    configure(simulation.to)
    queue = get_queue()
    assert queue.check_integrity().faults == ()
    while any(tier.messages for tier in queue.snapshot(limit=1).tiers):
        simulation.run(
            **{prefix: simulation.fetch(prefix, 400) for prefix in queue.shards.prefixes}
        )
    for lists in (simulation.published, simulation.ended):
        for number in range(3):
            lists[f"concurrent-{number}"].sort()
    assert simulation.ended == simulation.published
    assert {message.id for message in queue.scheduled(limit=200).messages} == set(
        simulation.scheduled
    )
    dead = defaultdict(list)
    for dead_letter in reversed(queue.dead_letters(limit=10**6).letters):
        dead[dead_letter.group].append(dead_letter.message.id)
    ordered = {group: ids for group, ids in simulation.dead.items() if "concurrent" not in group}
    assert {group: dead[group] for group in ordered} == ordered
    for name in ("leaving", "belongings:*", "moving", "move", "parcel"):
        assert default_client.keys(f"*}}:{name}") == []
