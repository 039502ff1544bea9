"""Compare the state transitions of delayed and expiring messages with the documented table."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest
import redis

from groupqueue import RedisTransport
from groupqueue.core import calls
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from support.keys import ShardKeys
from tests.docs.transitions import TIME_PASSES, Transitions, get_transitions

GROUP, SOON = "order-17", "+60000"


class Scenario:
    """A single message in its own shard."""

    def __init__(self, client: redis.Redis, prefix: str) -> None:
        self.client = client
        self.keys = ShardKeys(prefix)
        self.transport = RedisTransport(client, prefix)
        self.message = ""

    def perform(self, call: calls.ScriptCall[object]) -> None:
        self.transport.perform(call)

    def publish(self, options: EnvelopeOptions) -> None:
        """Publish the message unless it already exists."""
        if not self.message:
            self.message = new_id()
            self.transport.publish_envelopes([Envelope(self.message, GROUP, 0, b"body", options)])

    def publish_another(self, options: EnvelopeOptions | None) -> None:
        """Publish a message to another group."""
        self.transport.publish_envelopes([Envelope(new_id(), "another", 0, b"body", options)])

    def cancel_message(self) -> None:
        request = calls.tasks.Cancellation(GROUP, self.message)
        self.perform(calls.tasks.cancel_message(self.keys.prefix, request))

    def advance_time(self) -> None:
        """Simulate reaching the message's due time or expiry."""
        element = self.client.lindex(self.keys.fifo(GROUP), 0)
        if self.client.zscore(self.keys.named("scheduled"), self.message) is not None:
            self.client.zadd(self.keys.named("scheduled"), {self.message: 1})
            if element is not None:
                self.client.zadd(self.keys.ready(0), {GROUP: 1})
        elif element is not None and element[45:58] != b"0" * 13:
            self.client.lset(self.keys.fifo(GROUP), 0, element[:45] + b"1".zfill(13) + b"body")

    def state(self) -> str:
        """Return the documented name of the message's state."""
        if not self.message:
            return "New"
        if self.client.exists(self.keys.named("dead")):
            return "Dead"
        is_listed = self.client.exists(self.keys.fifo(GROUP))
        record = self.client.hget(self.keys.named("scheduled:data"), self.message) or b""
        if record.startswith(b"M"):
            return "Scheduled"
        if not is_listed:
            return "Gone"
        if self.client.exists(self.keys.lock(GROUP)):
            return "Leased"
        seconds, _ = self.client.time()
        due = self.client.zscore(self.keys.named("scheduled"), self.message) or 0
        return "Holding" if due > seconds * 1000 else "Waiting"


Step = Callable[[Scenario], object]
SCHEDULED = EnvelopeOptions(due=SOON)
HELD = EnvelopeOptions(due=SOON, hold=True)
EXPIRING = EnvelopeOptions(expires_ms=60_000)

STATES: list[tuple[str, list[Step]]] = [
    ("New", []),
    ("Scheduled", [lambda s: s.publish(SCHEDULED)]),
    ("Scheduled", [lambda s: s.publish(SCHEDULED), Scenario.advance_time]),
    ("Holding", [lambda s: s.publish(HELD)]),
    ("Waiting", [lambda s: s.publish(EXPIRING)]),
    ("Waiting", [lambda s: s.publish(EXPIRING), Scenario.advance_time]),
]

OPERATIONS: list[tuple[str, Step]] = [
    ("publish_with", lambda s: s.publish(SCHEDULED)),
    ("publish_with", lambda s: s.publish(HELD)),
    ("publish_with", lambda s: s.publish(EXPIRING)),
    ("publish_with", lambda s: s.publish_another(EXPIRING)),
    ("publish", lambda s: s.publish_another(None)),
    ("fetch", lambda s: s.transport.fetch("worker", [], 1, visibility=30)),
    ("fetch", lambda s: s.transport.fetch("worker", [], 0, visibility=30)),
    ("claim", lambda s: s.transport.claim("worker", 30)),
    ("cancel", lambda s: s.perform(calls.scheduling.cancel(s.keys.prefix, s.message))),
    (
        "reschedule",
        lambda s: s.perform(calls.scheduling.reschedule(s.keys.prefix, s.message, "+90000")),
    ),
    ("reschedule", lambda s: s.perform(calls.scheduling.reschedule(s.keys.prefix, s.message, "1"))),
    ("cancel_message", Scenario.cancel_message),
    ("skip", lambda s: s.perform(calls.dead_letters.skip(s.keys.prefix, GROUP, s.message))),
    ("purge", lambda s: s.perform(calls.operations.purge(s.keys.prefix, [GROUP]))),
    (TIME_PASSES, Scenario.advance_time),
]


@pytest.fixture
def observed(redis_client: redis.Redis) -> Transitions:
    """The state transitions observed when running every operation."""
    transitions = set()
    for number, ((state, steps), (label, operation)) in enumerate(
        itertools.product(STATES, OPERATIONS)
    ):
        scenario = Scenario(redis_client, f"gq:{{options-{number}:0}}")
        for step in steps:
            step(scenario)
        assert scenario.state() == state
        operation(scenario)
        if scenario.state() != state:
            transitions.add((state, scenario.state(), label))
        scenario.transport.close()
    return transitions


def test_documented_transitions_match_scripts(observed: Transitions):
    assert observed == get_transitions("Delayed and expiring messages")
