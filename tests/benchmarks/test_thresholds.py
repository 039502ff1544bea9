"""What makes `make guard` and `make scale` fail, and which figures does `make bench-peers` give?"""

from __future__ import annotations

import json

import pytest
import redis

from benchmarks import goals, guard
from benchmarks.goals import Goal
from benchmarks.memory import names_left
from benchmarks.peers import results
from benchmarks.peers.catalogue import OURS, Peer
from benchmarks.peers.measurement import Measured, Reading


def compared() -> tuple[list[str], list[str]]:
    """Count what operations cost, and return what is dearer and what cheaper than before."""
    baseline = json.loads(guard.BASELINE.read_text())
    known = {name: costs for name, costs in baseline.items() if name in guard.OPERATIONS}
    return guard.compare(known, guard.count_all())


def test_publishing_and_working_cost_no_more_than_the_baseline_says(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    few = {name: guard.OPERATIONS[name] for name in ("publish_by_100", "turn_of_16")}
    monkeypatch.setattr(guard, "OPERATIONS", few)

    assert compared() == ([], [])


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_no_operation_costs_more_than_the_baseline_says() -> None:
    assert guard.OPERATIONS.keys() == json.loads(guard.BASELINE.read_text()).keys()
    assert compared() == ([], [])


def test_a_cost_that_differs_by_more_than_a_hundredth_is_told() -> None:
    for before, now, is_grown, is_shrunk in [
        (12, 12, False, False),
        (12, 13, True, False),
        (12, 11, False, True),
        (100, 100.5, False, False),
    ]:
        grown, shrunk = guard.compare({"turn": {"commands": before}}, {"turn": {"commands": now}})
        assert (bool(grown), bool(shrunk)) == (is_grown, is_shrunk), (before, now)
    assert guard.compare({}, {"turn": {}})[0], "an operation without a baseline"
    assert guard.compare({"turn": {}}, {})[0], "a baseline without its operation"


def test_a_missed_goal_fails_at_full_scale_and_only_there() -> None:
    for scale, median, code in [(1.0, 90.0, 0), (1.0, 90.1, 1), (2.0, 90.1, 1), (0.9, 90.1, 0)]:
        report = {"scale": scale, "figures": {"memory": {"median": median}}, "comparisons": {}}

        found = goals.judged(report, [Goal("memory", 90)])

        assert found["goals"] == {"memory": {"limit": 90, "found": median, "met": median <= 90}}
        assert goals.exit_code(found) == code, (scale, median)


def test_what_a_drained_queue_keeps_beside_the_fixed_few_is_named(
    default_client: redis.Redis, queue_prefix: str
) -> None:
    for name in ("backlog", "fence", "meta", "q:group", "prio"):
        default_client.set(f"{queue_prefix}:{name}", "1")
    default_client.set(f"{queue_prefix}:stats:29830000", "1", ex=1000)
    default_client.set("another:prio", "1")

    assert names_left(default_client, queue_prefix) == {"q:group", "prio"}


def test_a_ratio_to_another_queue_is_the_median_of_the_rounds_ratios() -> None:
    # The machine was twice as slow in the second round, for both.
    rounds = {OURS: [900, 400, 1000], "theirs": [300, 100, 200]}
    readings = [
        Reading(name, "flights", "handled_1", per_second, 20.0, 1000, bare=1000.0)
        for name, found in rounds.items()
        for per_second in found
    ]

    report = results.build(
        Measured(readings, [], {}, [], rounds=3),
        environments={Peer(name, "rq", "after handling", ""): "not needed" for name in rounds},
        server={"name": "Valkey", "version": "9", "reach": "loopback TCP", "persistence": "none"},
        scale=1.0,
    )

    theirs = report["figures"]["flights"]["handled_1"]["theirs"]
    assert theirs["median"] == 200
    assert theirs["groupqueue_to_it"] == 4  # of 3, 4 and 5; the medians give 4.5
