"""Is nothing lost, doubled or out of order, however the steps of all processes interleave?

Publishers, workers and two runs of reshard are flows here, and a seed says whose call comes next.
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
from groupqueue.core.router import Batch, Shards
from groupqueue.core.topology import colocate_id
from groupqueue.exceptions import GroupQueueError
from groupqueue.transport.connections import get_transport
from tests.shards.conftest import Configure

CHANGES = [(1, 3), (2, 4), (3, 2), (4, 1)]
SEEDS = range(len(CHANGES) * int(os.environ.get("FUZZ_TIMES", "1")))
HOUR_MS = 3_600_000


class World:
    """The processes of a queue, and what they have seen."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.former, self.to = CHANGES[seed % len(CHANGES)]
        self.prefixes = Shards("default", max(self.former, self.to)).prefixes
        self.published: dict[str, list[str]] = defaultdict(list)
        self.ended: dict[str, list[str]] = defaultdict(list)
        self.dead: dict[str, list[str]] = defaultdict(list)
        self.scheduled: list[str] = []
        self.tokens: dict[bytes, int] = defaultdict(int)
        self.leased: set[bytes] = set()
        self.goes_on = True

    def publisher(self, name: str, *, from_rows: bool = False) -> Flow[None]:
        shards, repeatable = Shards("default", self.former), []
        while self.goes_on:
            new = [self._message(name) for _ in range(self.random.randint(1, 4))]
            again = self.random.sample(repeatable, min(2, len(repeatable)))
            yield from shards.spread([*(again if from_rows else map(_twin, again)), *new])
            for each in new:
                options = each.options or EnvelopeOptions()
                (self.scheduled if options.due else self.published[each.group]).append(each.id)
                repeatable += [each] * bool(from_rows or options.dedup_key)

    def canceller(self) -> Flow[None]:
        shards = Shards("default", self.former)
        while self.goes_on:
            yield 0.0
            if len(self.scheduled) > 10:
                taken = self.scheduled.pop(self.random.randrange(10))
                flow = shards.of_message(taken, lambda p, i=taken: calls.cancel(p, i), "ok".__eq__)
                assert (yield from flow) == "ok"

    def worker(self) -> Flow[None]:
        for prefix in itertools.cycle(self.prefixes):
            if not self.goes_on:
                return
            yield from self.turn(prefix, 3)

    def turn(self, prefix: str, want: int) -> Flow[None]:
        leases = (yield calls.turn(prefix, "w", [], want, visibility_ms=HOUR_MS)).leases
        ends = [self._handle(lease) for lease in leases]
        turned = yield calls.turn(prefix, "w", ends, 0, visibility_ms=1)
        assert all(settled.word == "ok" for settled in turned.settled)
        self.leased -= {lease.key for lease in leases}

    def mover(self) -> Flow[None]:
        """Reshard, die now and then, and begin anew; some calls arrive twice."""
        yield from (0.0 for _ in range(30))
        while self.goes_on:
            replicated = self.prefixes[::2].__contains__
            resharding = Resharding(Shards("default"), self.to, str, has_replicas=replicated)
            flow, answer = resharding.flow(allow_former=True), None
            try:
                while self.random.random() > 0.01:
                    step = _next(flow, answer)
                    for _ in range(self.random.choice((1, 1, 1, 2))):
                        try:
                            answer = yield step
                        except GroupQueueError as error:
                            answer = error
            except StopIteration:
                yield from (0.0 for _ in range(10))
                self.goes_on = False

    def live(self, **flows: Flow[None]) -> None:
        steps = {name: next(flow) for name, flow in flows.items()}
        while steps:
            name = self.random.choice(list(steps))
            try:
                answer = self._perform(name, steps.pop(name))
            except GroupQueueError as error:
                answer = error
            try:
                steps[name] = _next(flows[name], answer)
            except StopIteration:
                continue

    def _perform(self, name: str, step: Any) -> Any:
        if isinstance(step, Batch):
            prefix, route, envelopes = step
            if name != "outbox":
                return get_transport().publish_envelopes(envelopes, prefix=prefix, route=route)
            step = calls.publish_rows(prefix, envelopes, database="db", read_ms=2**50, route=route)
        if isinstance(step, float):
            return None
        return get_transport().perform(dataclasses.replace(step, replicas=0))

    def _message(self, name: str) -> Envelope:
        identifier, group = new_id(), f"{name}-{self.random.randrange(12)}"
        keyed = EnvelopeOptions(dedup_key=str(self.random.random()), dedup_ms=HOUR_MS, digest="d")
        options = self.random.choice([None, None, None, keyed, EnvelopeOptions(due=f"+{HOUR_MS}")])
        if options is keyed and self.random.random() < 0.5:
            identifier = group = colocate_id(identifier, keyed.dedup_key)
        elif options is None and self.random.random() < 0.2:
            group, options = f"wide-{self.random.randrange(3)}", EnvelopeOptions(width=3)
        return Envelope(identifier, group, self.random.randrange(5), b'["t",1]', options)

    def _handle(self, lease: Lease) -> Settlement:
        assert lease.key not in self.leased
        assert lease.token > self.tokens[lease.key]
        self.leased.add(lease.key)
        self.tokens[lease.key] = lease.token
        if self.goes_on and self.random.random() < 0.3:
            return Settlement.retry(lease, 0, "boom")
        self.ended[lease.group].append(lease.id)
        if self.random.random() < 0.8:
            return Settlement.ack(lease)
        self.dead[lease.group].append(lease.id)
        return Settlement.dead(lease, "why")


def _next(flow: Flow[Any], answer: Any) -> Any:
    return flow.throw(answer) if isinstance(answer, GroupQueueError) else flow.send(answer)


def _twin(first: Envelope) -> Envelope:
    identifier = colocate_id(new_id(), first.options.dedup_key)
    return first._replace(
        id=identifier, group=identifier if first.group == first.id else first.group
    )


@pytest.mark.parametrize("seed", SEEDS)
def test_each_message_ends_once_and_in_order_while_the_shards_change(
    seed: int, configure: Configure, default_client: redis.Redis
) -> None:
    world = World(seed)
    configure(world.former)
    get_queue().snapshot()
    for prefix in world.prefixes[: world.former]:  # The servers' clocks differ by days.
        ahead_s = default_client.time()[0] + world.random.randrange(10**6)
        default_client.set(f"{prefix}:fence", ahead_s * 10**6)

    world.live(
        publisher=world.publisher("a"),
        outbox=world.publisher("b", from_rows=True),
        canceller=world.canceller(),
        worker=world.worker(),
        another=world.worker(),
        mover=world.mover(),
        rival=world.mover(),
    )

    configure(world.to)
    queue = get_queue()
    assert queue.audit().faults == ()
    while any(tier.messages for tier in queue.snapshot(limit=1).tiers):
        world.live(**{prefix: world.turn(prefix, 400) for prefix in queue.shards.prefixes})
    for lists in (world.published, world.ended):
        for number in range(3):
            lists[f"wide-{number}"].sort()
    assert world.ended == world.published
    assert {each.id for each in queue.scheduled(limit=200).messages} == set(world.scheduled)
    dead = defaultdict(list)
    for letter in reversed(queue.dead_letters(limit=10**6).letters):
        dead[letter.group].append(letter.message.id)
    ordered = {group: ids for group, ids in world.dead.items() if "wide" not in group}
    assert {group: dead[group] for group in ordered} == ordered
    for name in ("leaving", "belongings:*", "moving", "move", "parcel"):
        assert default_client.keys(f"*}}:{name}") == []
