"""Check the lease table and the planner with random sequences of steps and faults.

`make test-both` runs the same few seeds each time. `make model` and `make test-all` run
`MODEL_EXAMPLES` new ones. `MODEL_SEED` sets the first of them, in order to repeat a failure.
"""

from __future__ import annotations

import hashlib
import math
import os
import random
import sys
import time
from collections.abc import Callable
from functools import cache
from types import SimpleNamespace
from typing import Any

import pytest
import redis
from pytest_django import Settings

from groupqueue import JSONCodec, conf, handler, registry
from groupqueue.core import calls
from groupqueue.core.codec import Content
from groupqueue.exceptions import HandlerTimeout
from groupqueue.transport.connections import get_transport
from groupqueue.transport.redis import RedisTransport
from groupqueue.transport.scripts import Script
from groupqueue.worker import lease_renewal
from groupqueue.worker.dispatch.batch_leasing import LeaseExtender
from groupqueue.worker.dispatch.planner import Planner
from groupqueue.worker.execution import failures, unknown_topics
from groupqueue.worker.lease_table import Claims, LeaseTable
from groupqueue.worker.leases import TRANSITIONS, OwnedLease, Source, State
from support.servers import Server
from tests.worker.simulation import CLOCK_KEY, HANDLER_OPTIONS, Broken, Clock, Simulation

REQUESTED_EXAMPLES = os.environ.get("MODEL_EXAMPLES")
QUICK_EXAMPLES, MAX_COVERAGE_EXAMPLES, STEPS_PER_EXAMPLE = 5, 55, 200
FIRST_SEED = int(os.environ.get("MODEL_SEED", random.randrange(10**9) if REQUESTED_EXAMPLES else 0))
EXAMPLES = int(REQUESTED_EXAMPLES or QUICK_EXAMPLES)

READ_TIME = 'redis.call("TIME")'
# Like real time, the clock advances between any two scripts.
READ_SIMULATED_TIME = f'{{ 0, redis.call("INCRBY", "{CLOCK_KEY}", 20) }}'


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """Replace the clocks of the worker's modules and of the Lua scripts."""
    clock = Clock()
    for name, module in list(sys.modules.items()):
        if name.startswith("groupqueue.worker.") and getattr(module, "time", None) is time:
            monkeypatch.setattr(module, "time", clock)
    load = RedisTransport._script
    monkeypatch.setattr(RedisTransport, "_script", lambda *args: _use_simulated_time(load(*args)))
    return clock


@pytest.fixture
def transitions(monkeypatch: pytest.MonkeyPatch) -> set[tuple[State, State]]:
    """The transitions that any lease has made."""
    seen, move = set(), OwnedLease.move

    def record(owned: OwnedLease, state: State) -> None:
        seen.add((owned.state, state))
        move(owned, state)

    monkeypatch.setattr(OwnedLease, "move", record)
    return seen


@pytest.fixture
def simulate(
    default_server: Server,
    default_client: redis.Redis,
    clock: Clock,
    settings: Settings,
    monkeypatch: pytest.MonkeyPatch,
) -> Callable[[int], None]:
    """A function that runs the simulation for a seed."""
    inline = SimpleNamespace(run=lambda queue, shard, function: function(), join=lambda: None)
    monkeypatch.setattr(lease_renewal, "ShardThreads", lambda name: inline)

    def run(seed: int) -> None:
        class Codec(JSONCodec):
            def decode(self, body: bytes) -> Content:
                content = super().decode(body)
                simulation.decode(content.payload)
                return content

        rng = random.Random(f"settings {seed}")
        shards = rng.choice([1, 1, 2])
        default_client.flushdb()
        settings.GROUPQUEUE = {
            "default": {
                "CONNECTION": default_server.url,
                "CODEC": Codec(),
                "SHARDS": shards,
                "ON_EXHAUSTED": "dead_letter",
                "MAX_ATTEMPTS": 1000,  # Random errors must not exhaust a healthy message.
                "MAX_CRASHES": rng.choice([2, 3, 3]),
                "HANDLER_TIMEOUT": 30,
                "HISTORY": rng.choice([None, {"count": 100}]),
            }
        }
        simulation = Simulation(seed, default_client, clock, shards)
        monkeypatch.setattr(failures, "random", rng)
        monkeypatch.setattr(unknown_topics, "random", rng)
        monkeypatch.setattr(registry, "_handlers", {})
        for topic, options in HANDLER_OPTIONS.items():
            on_error: dict[Any, Any] = {Broken: {"max_attempts": 2}}
            if rng.random() < 0.3:
                on_error[HandlerTimeout] = "dead_letter"
            instance = handler(topic, on_error=on_error, **options)(simulation.handle)
            instance.read_payload = simulation.validate
        try:
            simulation.run(STEPS_PER_EXAMPLE)
        except Exception as error:
            error.add_note("\n".join(["The last steps:", *simulation.trace[-40:]]))
            error.add_note(
                f"Repeat with: MODEL_EXAMPLES=1 MODEL_SEED={seed} "
                "make test TESTS=tests/worker/test_lease_table.py::test_invariants_hold"
            )
            raise

    return run


# The seeds can't be the parameters, because xdist workers may choose different first seeds.
@pytest.mark.long
@pytest.mark.parametrize("offset", range(EXAMPLES))
def test_invariants_hold(simulate: Callable[[int], None], offset: int):
    simulate(FIRST_SEED + offset)


@pytest.mark.long
@pytest.mark.extended
@pytest.mark.timeout(0)
def test_every_transition_occurs(
    simulate: Callable[[int], None], transitions: set[tuple[State, State]]
):
    # Any change to the worker changes the runs, so a rare transition may need many seeds.
    allowed = {(old, new) for old in State for new in TRANSITIONS[old]}
    for seed in range(MAX_COVERAGE_EXAMPLES):
        if transitions != allowed:
            simulate(seed)
    assert transitions == allowed


def test_forced_exit_during_coalescing_releases_the_new_head(
    default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(registry, "_handlers", {})
    edited = handler("edited", coalesce=True)(lambda delivery: None)
    ids = [edited.publish(number, group="g", on_commit=False) for number in range(2)]
    table, transport = LeaseTable(), get_transport("default")
    source = Source(conf.get_config("default"), 0, 600)
    fetch = calls.worker.fetch(
        source.prefix, "first", [], 1, visibility_ms=600_000, decode_leases=False
    )
    table.add(Claims(source, transport.perform(fetch).rows, [b"1"], math.inf, 1))
    flow = Planner(table, use_windows=False).plan(LeaseExtender(table))
    supersede = flow.send(transport.perform(next(flow)))
    transport.perform(supersede)  # The planner never gets this reply.

    with table.closing() as settlements:
        lease_renewal.release_all("first", {"default": transport}, [source], settlements)

    lease = transport.claim("second", visibility=600)
    assert (lease.id, lease.deliveries) == (ids[1], 1)


@cache
def _use_simulated_time(script: Script) -> Script:
    source = script.source.replace(READ_TIME, READ_SIMULATED_TIME)
    sha = hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
    return Script(script.name, source, sha)
