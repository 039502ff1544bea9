"""Do the scripts do what a plain model of a queue says, whatever comes after what?

`make test` runs the same few sequences each time. `make model` and `make test-all` run
`MODEL_EXAMPLES` new ones. `MODEL_SHRINK=1` shrinks a failing sequence, which takes minutes.
"""

from __future__ import annotations

import os

import pytest
import redis
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from groupqueue.transport import scripts
from tests.model.lossy_transport import BOUNDS, LossyTransport, narrowed
from tests.model.state_machine import QueueMachine
from tests.servers import ALL, Server

ASKED_FOR = os.environ.get("MODEL_EXAMPLES")
QUICK_LIVES, ALL_LIVES = 14, 200
LIVES = int(ASKED_FOR or (ALL_LIVES if ALL else QUICK_LIVES))
STEPS_PER_LIFE = 60
LIVES_PER_RUN = 9
"""In a run of more, Hypothesis begins with short lives, and most of the others are made of former
ones: of two hundred lives, thirty have a beginning of their own."""
PARTS = max(1, LIVES // 100)
"""A long run is split into several tests, so that all cores can work on it."""
PATIENCE_SECONDS = 600.0
"""How long a server may stand still, and with it the machine."""
BETWEEN_SHARDS = {
    *("layout", "lagging", "leavers", "pack", "unpack"),
    *("seal", "replicated", "move_status", "clear_retired"),
}
"""The model is of one shard; tests/shards has several."""

HOW = settings(
    stateful_step_count=STEPS_PER_LIFE,
    derandomize=not ASKED_FOR,
    phases=[Phase.generate, Phase.shrink] if os.environ.get("MODEL_SHRINK") else [Phase.generate],
    deadline=None,
    database=None,
    print_blob=bool(ASKED_FOR),
    report_multiple_bugs=False,
    suppress_health_check=list(HealthCheck),
)


@pytest.mark.timeout(0)
@pytest.mark.parametrize("part", range(PARTS))
def test_server_and_model_agree_after_every_step(server: Server, part: int):
    client = redis.Redis.from_url(server.url, retry=None, socket_timeout=PATIENCE_SECONDS)
    transport = LossyTransport(client, "gq:{model:0}")
    for number, lived in list(enumerate(range(0, LIVES, LIVES_PER_RUN)))[part::PARTS]:

        class Life(QueueMachine):
            def __init__(self) -> None:
                super().__init__(client, transport)

        if not ASKED_FOR:
            seed(number)(Life)
        count = min(LIVES_PER_RUN, LIVES - lived)
        run_state_machine_as_test(Life, settings=settings(HOW, max_examples=count))
    transport.close()
    client.close()
    missing = set(scripts.names()) - set(transport.performed) - BETWEEN_SHARDS
    # Only the fixed sequences are certain to reach every script.
    assert not missing or ASKED_FOR, f"no step calls {sorted(missing)}: add one"


def test_each_bound_that_is_narrowed_is_one_of_the_scripts():
    plain = [scripts.load(name) for name in scripts.names()]
    for texts in BOUNDS:
        bound = [script for script in plain if all(text in script.source for text, _ in texts)]
        assert bound, texts
        for script in bound:
            assert all(instead in narrowed(script).source for _, instead in texts)
