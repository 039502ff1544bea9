"""Tests for the benchmark thresholds: cost baseline, scale goals and ratios to other queues."""

from __future__ import annotations

import json

import pytest
import redis

from benchmarks import goals, guard, metrics
from benchmarks.goals import Goal
from benchmarks.memory import find_leaked_keys
from benchmarks.peers import results
from benchmarks.peers.catalogue import OURS, Peer
from benchmarks.peers.measurement import Reading, Results
from benchmarks.report import Comparison, Round, build, format_spread
from benchmarks.workloads import comparison, end_to_end
from benchmarks.workloads.__main__ import select_workloads
from benchmarks.workloads.contenders import DURABLE, NO_MESSAGE
from support.databases import find_program

COUNTED = guard.NAMES
DASH = "\N{EN DASH}"


def compare_with_baseline(names: list[str]) -> tuple[list[str], list[str]]:
    """Return the regressions and improvements relative to the baseline."""
    baseline = json.loads(guard.BASELINE.read_text())
    return guard.compare({name: baseline[name] for name in names}, guard.count(names))


def test_publish_and_fetch_costs_match_baseline() -> None:
    assert compare_with_baseline(["publish_by_100", "fetch_of_16"]) == ([], [])


def test_baseline_lists_every_operation_and_workload() -> None:
    assert set(COUNTED) == json.loads(guard.BASELINE.read_text()).keys()


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.extended
def test_redis_costs_match_baseline() -> None:
    assert compare_with_baseline([n for n in COUNTED if not guard.needs_database(n)]) == ([], [])


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.skipif(not find_program("initdb"), reason="needs initdb")
def test_database_costs_match_baseline() -> None:
    assert compare_with_baseline([n for n in COUNTED if guard.needs_database(n)]) == ([], [])


def test_cost_change_above_one_percent_is_reported() -> None:
    for before, now, is_regression, is_improvement in [
        (12, 12, False, False),
        (12, 13, True, False),
        (12, 11, False, True),
        (100, 100.5, False, False),
    ]:
        regressions, improvements = guard.compare(
            {"fetch": {"commands": before}}, {"fetch": {"commands": now}}
        )
        assert (bool(regressions), bool(improvements)) == (is_regression, is_improvement), (
            before,
            now,
        )
    assert guard.compare({}, {"fetch": {}})[0], "an operation without a baseline"
    assert guard.compare({"fetch": {}}, {})[0], "a baseline without its operation"


def test_missed_target_fails_the_benchmark_only_at_full_scale() -> None:
    for scale, median, code in [(1.0, 90.0, 0), (1.0, 90.1, 1), (2.0, 90.1, 1), (0.9, 90.1, 0)]:
        report = {"scale": scale, "figures": {"memory": {"median": median}}, "comparisons": {}}

        result = goals.evaluate(report, [Goal("memory", 90)])

        assert result["goals"] == {"memory": {"limit": 90, "found": median, "met": median <= 90}}
        assert goals.exit_code(result) == code, (scale, median)


def test_minimum_target_is_met_by_equal_or_higher_values() -> None:
    goal = Goal("ratio", 0.6, is_minimum=True)

    assert [goal.is_met(value) for value in (0.59, 0.6, 0.61)] == [False, True, True]


def test_selecting_a_workload_also_selects_its_baseline() -> None:
    names = [workload.name for workload in select_workloads(["deep_unused*", "insert_once"])]

    assert names == [
        "sync",
        "deep",
        "deep_unused_batch",
        "insert",
        "insert_minimal_inbox",
        "insert_once",
    ]
    with pytest.raises(SystemExit, match="matches no workload"):
        select_workloads(["sync", "misspelt"])


def test_leak_check_ignores_expected_keys_and_keys_with_a_ttl(
    default_client: redis.Redis, queue_prefix: str
) -> None:
    for name in ("backlog", "fence", "meta", "q:group", "prio"):
        default_client.set(f"{queue_prefix}:{name}", "1")
    default_client.set(f"{queue_prefix}:stats:29830000", "1", ex=1000)
    default_client.set("another:prio", "1")

    assert find_leaked_keys(default_client, queue_prefix) == {"q:group", "prio"}


def test_ratios_agree_with_the_reported_medians() -> None:
    # Both queues ran at half speed in the second round.
    rounds = {OURS: [900, 400, 1000], "theirs": [300, 100, 200]}
    readings = [
        Reading(name, "flights", "handled_1", per_second, 20.0, 1000, bare=1000.0)
        for name, rates in rounds.items()
        for per_second in rates
    ]

    report = results.build(
        Results(readings, [], {}, rounds=3),
        environments={Peer(name, "rq", "after handling", ""): "not needed" for name in rounds},
        server={"name": "Valkey", "version": "9", "reach": "loopback TCP", "persistence": "none"},
        scale=1.0,
    )

    theirs = report["figures"]["flights"]["handled_1"]["theirs"]
    assert theirs["median"] == 200
    # The median of the per-round ratios, 0.25, would contradict the rates of 200 and 900.
    assert theirs["ratio_to_groupqueue"] == 0.222
    assert f"| theirs | after handling | 200 (100{DASH}300) |" in results.format_table(
        report, "flights"
    )
    own = [Round(metrics.Reading(r.peer, r.per_second, "messages/s"), r.bare) for r in readings]
    result = build(own, [Comparison("ratio", OURS, "theirs")], server={}, scale=1.0)
    assert result["comparisons"]["ratio"] == {"value": 4.5, "rounds": [3, 4, 5]}


def test_figures_show_their_median_and_range() -> None:
    assert format_spread([12_449, 987.4, 13_051]) == f"12,400 (987{DASH}13,100)"
    assert format_spread([3.0, 3.01, 3.0], 1) == "3.0"


def test_database_queues_are_compared_with_the_durable_queue() -> None:
    counts = {"handled": 100, "overlapping": 0, "out_of_order": 2}
    other = dict.fromkeys(comparison.CPU_COLUMNS, 1.0) | counts
    rates = {OURS: 800, DURABLE: 400, "DBOS": 200, "Celery": 200}
    rounds = {name: [other | {"per_second": rate}] * 3 for name, rate in rates.items()}

    table = comparison.format_table(rounds, without=comparison.NOT_IN_MANUAL)

    assert f"| DBOS | 200 | {DURABLE} | 0.50 | 1 | 6 of 300 |" in table
    assert f"| Celery | 200 | {OURS} | 0.25 |" in table


def test_added_time_is_relative_to_a_request_without_a_message() -> None:
    bare = {"per_second": 25.0, "request_ms": 5.0, "cpu_ms": 2.0}
    ours = {"per_second": 20.0, "request_ms": 7.0, "cpu_ms": 4.0, "start_ms": 9, "start_p95_ms": 12}

    table = end_to_end.format_table({NO_MESSAGE: [bare], OURS: [ours]})

    assert f"| {NO_MESSAGE} |  |  |  | 2.0 |\n| {OURS} | 2.0 | 9.0 | 12.0 | 4.0 |" in table
    assert "20 requests per second" in table
