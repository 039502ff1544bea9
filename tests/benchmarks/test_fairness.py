"""Tests for the fairness guarantees. Wait times are measured as a number of claims."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import redis

from benchmarks.fairness import (
    FLOODING_GROUPS,
    by_class,
    flood,
    fresh,
    tiers,
)
from benchmarks.fairness_simulation import Scenario, Wait, simulate
from groupqueue import RedisTransport

FETCHES = 600
WORKERS = 4

Simulate = Callable[..., list[Wait]]


@pytest.fixture
def run_scenario(redis_client: redis.Redis, queue_prefix: str) -> Simulate:
    """Return a function that simulates a scenario on an empty server, with instant handlers."""

    def run(scenario: Scenario, *, fetches: int = FETCHES, workers: int = WORKERS) -> list[Wait]:
        redis_client.flushdb()
        transport = RedisTransport(redis_client, queue_prefix, arrival=scenario.arrival)
        try:
            return simulate(transport, scenario, fetches=fetches, workers=workers)
        finally:
            transport.close()

    return run


@pytest.mark.long
def test_wait_of_low_traffic_group_is_bounded_while_other_groups_flood_the_queue(
    run_scenario: Simulate,
):
    results = by_class(run_scenario(flood()))

    assert results["light"]["claimed"] > 8
    assert results["light"]["p99_claims"] <= 2 * (FLOODING_GROUPS + 1)


@pytest.mark.long
def test_groups_of_equal_priority_wait_at_most_one_round(run_scenario: Simulate):
    for scenario in (flood(), fresh("fair"), tiers("equal", priority_share=0)):
        assert max(wait.rounds for wait in run_scenario(scenario)) == 1


@pytest.mark.long
@pytest.mark.failure_mode(row=15)
def test_new_groups_do_not_starve_backlogged_group(run_scenario: Simulate):
    waits = [wait for wait in run_scenario(fresh("fair")) if wait.kind == "backlogged"]

    assert len(waits) > 20
    assert max(wait.rounds for wait in waits) <= 2


@pytest.mark.long
def test_backlogged_group_starves_if_new_groups_are_always_served_first(run_scenario: Simulate):
    *served, last = [wait for wait in run_scenario(fresh("front")) if wait.kind == "backlogged"]

    # The backlogged group is claimed once, while it is still new.
    assert len(served) == 1
    assert not last.is_finished
    assert last.claims > FETCHES - 2 * WORKERS


@pytest.mark.long
@pytest.mark.parametrize("share", [0.8, 1])
def test_highest_tier_gets_its_share_of_claims(run_scenario: Simulate, share: float):
    results = by_class(run_scenario(tiers("shared", priority_share=share)))

    assert results["tier4"]["share"] == pytest.approx(share, abs=0.03)
    assert (results["tier0"]["share"] > 0) == (share < 1)
