"""Run every operation in every group state and compare the results with the documented tables."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import get_args

import pytest
import redis

from groupqueue import RedisTransport
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Lease
from groupqueue.core.settlements import Outcome
from groupqueue.exceptions import StaleLease
from groupqueue.transport import scripts
from support.keys import ShardKeys
from tests.docs.transitions import TIME_PASSES, Transitions, get_transitions

# The timeout allows for a heavily loaded machine.
pytestmark = pytest.mark.timeout(600)

PREFIX, GROUP, WORKER = "gq:{lifecycle:0}", "order-17", "worker-1"


class Scenario:
    """A single group in an otherwise empty shard, and the most recent lease on that group."""

    def __init__(self, client: redis.Redis, transport: RedisTransport) -> None:
        client.flushdb()
        self.client = client
        self.keys = ShardKeys(PREFIX)
        self.transport = transport
        self.lease: Lease | None = None
        self.head = ""

    def publish(self) -> None:
        message_id = self.transport.publish(GROUP, b"payload")
        self.head = self.head or message_id

    def claim(self) -> None:
        self.lease = self.transport.claim(WORKER, 30) or self.lease

    def turn(self) -> None:
        result = self.transport.fetch(WORKER, [], 1, visibility=30)
        self.lease = result.leases[0] if result.leases else self.lease

    def settle(self, outcome: Callable[[Lease], Settlement]) -> None:
        """Settle the delivery, ignoring a stale lease."""
        if self.lease is not None:
            with suppress(StaleLease):
                self.transport.settle(outcome(self.lease))

    def settle_with(self, script: Callable[[Lease], int]) -> None:
        """Settle with the `ack` or `nack` script, ignoring a stale lease."""
        if self.lease is not None:
            with suppress(StaleLease):
                script(self.lease)

    def renew(self) -> None:
        if self.lease is not None:
            self.transport.renew([self.lease], 30)

    def blame(self) -> None:
        if lease := self.lease:
            prefix = self.keys.prefix
            self.perform(
                calls.worker.blame(prefix, lease.key, lease.token, lease.id, "run", error="boom")
            )

    def dead_letter(self) -> None:
        self.settle(lambda lease: Settlement.dead(lease, "reason"))

    def dead_letter_group(self) -> None:
        self.settle(lambda lease: Settlement.dead_group(lease, "reason"))

    def exhaust_rate_limit(self) -> None:
        """Set a rate limit of one message per hour, and use it up by handling one message."""
        self.perform(calls.operations.rate(self.keys.prefix, GROUP, "3600000000 1"))
        self.publish()
        self.claim()
        self.settle(Settlement.ack)

    def redrive(self) -> None:
        """Redrive the dead letters, creating one first if there are none."""
        dead_letters = self.client.xrange(self.keys.named("dead"))
        if not dead_letters:
            element = "f" * 32 + "1" * 13 + "0" * 13 + "payload"
            fields = {"group": GROUP, "tier": "0", "element": element}
            dead_letters = [(self.client.xadd(self.keys.named("dead"), fields), {})]
        self.perform(
            calls.dead_letters.redrive(
                self.keys.prefix, [entry.decode() for entry, _ in dead_letters]
            )
        )

    def drop(self) -> None:
        for entry, _ in self.client.xrange(self.keys.named("dead")):
            self.perform(calls.dead_letters.drop(self.keys.prefix, [entry.decode()]))

    def advance_time(self) -> None:
        """Simulate the expiry of the current lease or backoff."""
        self.client.delete(self.keys.lock(GROUP))
        score = self.client.zscore(self.keys.ready(0), GROUP)
        if score is not None and score != float("inf"):
            self.client.zadd(self.keys.ready(0), {GROUP: 1})

    def perform(self, call: calls.ScriptCall[object]) -> None:
        self.transport.perform(call)

    def state(self) -> str:
        """Return the documented name of the group's state."""
        with self.client.pipeline(transaction=False) as pipeline:
            pipeline.hget(self.keys.named("paused"), GROUP)
            pipeline.exists(self.keys.lock(GROUP))
            pipeline.hexists(self.keys.named("doomed"), GROUP)
            pipeline.time()
            for tier in range(5):
                pipeline.zscore(self.keys.ready(tier), GROUP)
            reason, is_leased, is_dead_lettering, (seconds, microseconds), *scores = (
                pipeline.execute()
            )
        if is_leased:
            return "Leased and paused" if reason else "Leased"
        if reason:
            return "Halted" if reason.startswith(b"halted") else "Paused"
        [score] = [score for score in scores if score is not None] or [None]
        if score is None:
            return "Empty"
        if is_dead_lettering:
            return "Dead-lettering"
        return "Due" if score <= seconds * 1000 + microseconds / 1000 else "Parked"

    def head_state(self) -> str:
        """Return the documented state name for the group's original first message."""
        if not self.head:
            return "New"
        with self.client.pipeline(transaction=False) as pipeline:
            pipeline.lrange(self.keys.fifo(GROUP), 0, -1)
            pipeline.xrange(self.keys.named("dead"))
            pipeline.exists(self.keys.lock(GROUP))
            pipeline.hexists(self.keys.named("attempts"), GROUP)
            elements, dead_letters, is_leased, was_tried = pipeline.execute()
        if not any(element.startswith(self.head.encode()) for element in elements):
            dead = [fields[b"element"][:32].decode() for _, fields in dead_letters]
            return "Dead" if self.head in dead else "Done"
        if is_leased:
            return "Leased"
        return "Retried" if was_tried else "Waiting"


def _pause(scenario: Scenario) -> None:
    scenario.perform(calls.operations.pause(scenario.keys.prefix, GROUP, "reason"))


def _resume(scenario: Scenario) -> None:
    scenario.perform(calls.operations.resume(scenario.keys.prefix, GROUP))


def _set_tier(scenario: Scenario) -> None:
    scenario.perform(calls.operations.set_tier(scenario.keys.prefix, GROUP, 4))


def _release(scenario: Scenario) -> None:
    scenario.perform(calls.operations.release(scenario.keys.prefix, GROUP))


def _purge(scenario: Scenario) -> None:
    scenario.perform(calls.operations.purge(scenario.keys.prefix, [GROUP]))


def _lift_rate(scenario: Scenario) -> None:
    scenario.perform(calls.operations.rate(scenario.keys.prefix, GROUP, "none"))


def _adopt(scenario: Scenario) -> None:
    scenario.perform(calls.worker.adopt(scenario.keys.prefix, ["gone"]))


def _trim(scenario: Scenario) -> None:
    # A negative maximum age makes every dead letter eligible for trimming.
    scenario.perform(
        calls.dead_letters.trim(scenario.keys.prefix, max_age_ms=-60_000, max_count=None)
    )


def _skip(scenario: Scenario) -> None:
    scenario.perform(calls.dead_letters.skip(scenario.keys.prefix, GROUP, scenario.head))


def _cancel_message(scenario: Scenario) -> None:
    request = calls.tasks.Cancellation(GROUP, scenario.head)
    scenario.perform(calls.tasks.cancel_message(scenario.keys.prefix, request))


Operation = tuple[str, Callable[[Scenario], object]]

# The steps that reach each state after publishing. Some states can be reached in several ways.
STATES: list[tuple[str, list[Callable[[Scenario], object]]]] = [
    ("Empty", []),
    ("Empty", [Scenario.claim, Scenario.dead_letter]),
    ("Due", []),
    ("Due", [Scenario.claim, lambda s: s.settle(lambda lease: Settlement.retry(lease, 0))]),
    ("Due", [Scenario.exhaust_rate_limit]),
    ("Leased", [Scenario.claim]),
    ("Leased and paused", [Scenario.claim, _pause]),
    ("Parked", [Scenario.claim, lambda s: s.settle(lambda lease: Settlement.retry(lease, 60))]),
    ("Parked", [Scenario.exhaust_rate_limit, Scenario.claim]),
    (
        "Parked",
        [Scenario.claim, lambda s: s.settle(lambda lease: Settlement.unhandled(lease, 60, "gone"))],
    ),
    ("Paused", [_pause]),
    ("Paused", [Scenario.claim, _pause, Scenario.dead_letter_group]),
    (
        "Halted",
        [Scenario.claim, lambda s: s.settle(lambda lease: Settlement.halt(lease, "reason"))],
    ),
    ("Dead-lettering", [Scenario.claim, Scenario.dead_letter_group]),
    ("Dead-lettering", [Scenario.claim, Scenario.dead_letter_group, Scenario.publish]),
]

OPERATIONS: list[Operation] = [
    ("publish", Scenario.publish),
    ("claim", Scenario.claim),
    ("fetch", Scenario.turn),
    ("renew", Scenario.renew),
    ("ack", lambda s: s.settle_with(s.transport.ack)),
    ("nack", lambda s: s.settle_with(s.transport.nack)),
    ("nack", lambda s: s.settle_with(lambda lease: s.transport.nack(lease, 60))),
    ("fetch/ack", lambda s: s.settle(Settlement.ack)),
    ("fetch/retry", lambda s: s.settle(lambda lease: Settlement.retry(lease, 0))),
    ("fetch/retry", lambda s: s.settle(lambda lease: Settlement.retry(lease, 60))),
    ("fetch/crash", lambda s: s.settle(lambda lease: Settlement.crash(lease, 0, "error"))),
    ("fetch/crash", lambda s: s.settle(lambda lease: Settlement.crash(lease, 60, "error"))),
    ("fetch/release", lambda s: s.settle(Settlement.release)),
    ("fetch/release", lambda s: s.settle(Settlement.split)),
    ("fetch/release", lambda s: s.settle(lambda lease: Settlement.unclaim(lease, b"1"))),
    ("fetch/release", lambda s: s.settle(lambda lease: Settlement.release(lease, 60))),
    ("fetch/dead", lambda s: s.settle(lambda lease: Settlement.dead(lease, "reason"))),
    ("fetch/dead_group", Scenario.dead_letter_group),
    ("fetch/decline", lambda s: s.settle(Settlement.decline)),
    ("fetch/halt", lambda s: s.settle(lambda lease: Settlement.halt(lease, "reason"))),
    ("recover", lambda s: s.transport.recover(WORKER, 0)),
    ("recover", lambda s: s.transport.recover(WORKER, 0, is_dead=True)),
    ("recover", lambda s: s.transport.recover(WORKER, 0, is_dead=True, started=())),
    ("blame", Scenario.blame),
    ("pause", _pause),
    ("resume", _resume),
    ("skip", _skip),
    ("cancel_message", _cancel_message),
    ("set_tier", _set_tier),
    ("release", _release),
    ("purge", _purge),
    ("redrive", Scenario.redrive),
    ("drop", Scenario.drop),
    ("trim", _trim),
    ("rate", _lift_rate),
    ("adopt", _adopt),
    (TIME_PASSES, Scenario.advance_time),
]


@pytest.fixture
def observed(redis_client: redis.Redis) -> tuple[Transitions, Transitions]:
    """The group and message transitions observed when running every operation."""
    group_transitions: Transitions = set()
    head_transitions: Transitions = set()
    for scenario, (label, operation) in _generate_cases(redis_client):
        before, head_before = scenario.state(), scenario.head_state()
        operation(scenario)
        after, head_after = scenario.state(), scenario.head_state()
        if before != after:
            group_transitions.add((before, after, label))
        if head_before != head_after:
            head_transitions.add((head_before, head_after, label))
    return group_transitions, head_transitions


@pytest.mark.long
def test_documented_transitions_match_scripts(observed: tuple[Transitions, Transitions]):
    group_transitions, head_transitions = observed

    assert group_transitions == get_transitions("Groups")
    assert head_transitions == get_transitions("Messages")


def test_triggers_are_scripts_and_cover_every_outcome():
    triggers = {
        trigger
        for heading in ("Groups", "Messages", "Delayed and expiring messages")
        for _, _, trigger in get_transitions(heading, include_loops=True)
    } - {TIME_PASSES}

    assert {trigger.partition("/")[0] for trigger in triggers} <= set(scripts.names())
    assert {trigger.partition("/")[2] for trigger in triggers} == {"", *get_args(Outcome)}


def _generate_cases(client: redis.Redis) -> Iterator[tuple[Scenario, Operation]]:
    """Yield a new scenario for every combination of state, depth and operation."""
    cases = itertools.product(STATES, (0, 1, 2), OPERATIONS)
    transport = RedisTransport(client, PREFIX)
    for (state, steps), messages, operation in cases:
        # Only empty and paused groups can have no messages.
        if state == "Empty" and messages != len(steps) // 2:
            continue
        if messages == 0 and (state not in ("Empty", "Paused") or len(steps) > 1):
            continue
        # Dead-lettering a whole group requires at least two messages.
        if messages < 2 and state == "Dead-lettering":
            continue
        scenario = Scenario(client, transport)
        for _ in range(messages):
            scenario.publish()
        for step in steps:
            step(scenario)
        assert scenario.state() == state
        yield scenario, operation
    transport.close()
