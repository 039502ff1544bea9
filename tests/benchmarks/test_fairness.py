"""Are the promises about fairness kept, counted in claims?"""

from __future__ import annotations

from collections.abc import Callable

import pytest
import redis

from benchmarks import fairness
from benchmarks.fairness import (
    FLOODING_GROUPS,
    by_class,
    flood,
    fresh,
    scenarios,
    tiers,
)
from benchmarks.fairness_simulation import Scenario, Wait, simulate
from groupqueue import RedisTransport
from groupqueue.core.keys import shard_prefix
from tests.markdown import DOCS, coded, rows

TURNS = 600
WORKERS = 4

Simulate = Callable[..., list[Wait]]


@pytest.fixture
def simulated(redis_client: redis.Redis, queue_prefix: str) -> Simulate:
    """Simulate a scenario without a handler's time, on an empty server of each kind."""

    def run(scenario: Scenario, *, turns: int = TURNS, workers: int = WORKERS) -> list[Wait]:
        redis_client.flushdb()
        transport = RedisTransport(redis_client, queue_prefix, arrival=scenario.arrival)
        try:
            return simulate(transport, scenario, turns=turns, workers=workers)
        finally:
            transport.close()

    return run


@pytest.mark.long
def test_a_light_group_among_floods_waits_no_longer_than_twice_its_fair_share(
    simulated: Simulate,
):
    fared = by_class(simulated(flood()))

    assert fared["light"]["claimed"] > 8
    assert fared["light"]["p99_claims"] <= 2 * (FLOODING_GROUPS + 1)


@pytest.mark.long
def test_where_all_are_equal_nobody_waits_longer_than_one_round(simulated: Simulate):
    for scenario in (flood(), fresh("fair"), tiers("equal", priority_share=0)):
        assert max(wait.rounds for wait in simulated(scenario)) == 1


def test_failure_15_fresh_groups_do_not_starve_a_backlogged_one(simulated: Simulate):
    waits = [wait for wait in simulated(fresh("fair")) if wait.kind == "backlogged"]

    assert len(waits) > 20
    assert max(wait.rounds for wait in waits) <= 2


def test_fresh_groups_starve_a_backlogged_one_when_they_arrive_at_the_front(simulated: Simulate):
    *served, last = [wait for wait in simulated(fresh("front")) if wait.kind == "backlogged"]

    # At the start it was fresh itself.
    assert len(served) == 1
    assert not last.is_over
    assert last.claims > TURNS - 2 * WORKERS


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_the_figures_of_the_guide_come_out(default_client: redis.Redis):
    fared = {}
    for scenario in scenarios():
        transport = RedisTransport(
            default_client, shard_prefix(scenario.name), arrival=scenario.arrival
        )
        waits = simulate(transport, scenario, turns=fairness.TURNS, workers=fairness.WORKERS)
        transport.close()
        fared |= {f"{scenario.name} {kind}": found for kind, found in by_class(waits).items()}

    for _, label, share, mean, p99 in rows(DOCS / "concepts/priorities.md", "Simulated waits"):
        found = fared[coded(label)[0]]
        assert f"{found['share']:.1%}" == share, label
        if found["longest_is_over"]:
            assert (mean, p99) == (f"{found['mean_claims']:.0f}", f"{found['p99_claims']}"), label
        else:
            assert (mean, p99) == ("starved", "starved"), label
