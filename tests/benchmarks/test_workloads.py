"""Tests for the definitions of the benchmark workloads."""

from __future__ import annotations

from collections import Counter

import pytest

from benchmarks.peers.base_program import Window
from benchmarks.workloads.catalogue import WORKLOADS
from benchmarks.workloads.deposit_job import BUSY_ACCOUNTS, Job
from benchmarks.workloads.measurement import get_job

BY_NAME = {workload.name: workload for workload in WORKLOADS}


def test_baselines_precede_their_workloads() -> None:
    for index, workload in enumerate(WORKLOADS):
        assert workload.baseline in (None, *list(BY_NAME)[:index])


def test_skewed_backlog_is_repeatable_and_follows_a_zipf_distribution() -> None:
    skewed, uniform = BY_NAME["skewed"].get_groups(), BY_NAME["uniform"].get_groups()

    assert skewed == BY_NAME["skewed"].get_groups()
    assert len(skewed) == len(uniform)
    assert set(Counter(uniform).values()) == {BY_NAME["uniform"].depth}
    shares = [count / len(skewed) for _, count in Counter(skewed).most_common(3)]
    assert shares == pytest.approx([0.179, 0.084, 0.054], abs=0.01)


def test_busy_accounts_receive_half_of_the_deposits() -> None:
    job = Job("", accounts=200, depth=5)
    counts = Counter(account for account, _ in job.messages())

    assert counts.total() == job.backlog
    assert sum(count for _, count in counts.most_common(BUSY_ACCOUNTS)) >= job.backlog / 2


@pytest.mark.parametrize("name", ["uniform", "skewed"])
def test_drained_workload_is_measured_until_its_last_message(name: str) -> None:
    workload = BY_NAME[name]._replace(groups=10)
    window = Window(get_job(workload, "", seconds=0))

    *earlier, last = [window.add() for _ in workload.get_groups()]

    assert not any(earlier)
    assert last is not None
    assert last["messages"] == len(earlier)


@pytest.mark.parametrize(("rate", "expected"), [(1e9, 10_000), (10_000, 5000), (10, 10)])
def test_baseline_of_waiting_handlers_is_limited_by_the_wait_and_the_machine(
    rate: float, expected: float
) -> None:
    assert BY_NAME["async_waiting"].add_wait(rate) == pytest.approx(expected, rel=0.01)
