"""Tests for the checker of the run that interrupts calls."""

from __future__ import annotations

import pytest

from proof.commits.interruptions.checker import (
    CHECKS,
    History,
    Message,
    Start,
    Write,
    count_exemptions,
    find_violations,
)

MESSAGES = [Message(1, "a", at=10)]
STARTS = [Start("a", token=1, at=10), Start("a", token=2, at=20), Start("a", token=3, at=30)]


def wrote(*times, source="statement", group="a", token=1):
    return History(starts=STARTS, writes=[Write(source, group, token, at) for at in times])


VIOLATIONS = {
    "starved": History(MESSAGES, {1: 131}),
    "starved for ever": History(MESSAGES, {2: 11}),
    "starved beside deployments": History(MESSAGES, {1: 141}, deployments=[(0, 20), (141, 200)]),
    "outlived": wrote(31),
    "outlived by a subprocess": wrote(31, source="subprocess"),
    "outlived beside the redelivery": wrote(20.01, 15),
    "outlived by a redelivery": wrote(31, token=2),
    "unreceived": History(exhausted=["a", "b"], incidents={"a"}),
}
VALID = {
    "finished in time": History(MESSAGES, {1: 129}),
    "delayed by deployments": History(MESSAGES, {1: 149}, deployments=[(0, 20), (50, 60)]),
    "ended before the redelivery": wrote(11, 19.99),
    "written by the redelivery": wrote(25, token=2),
    "written by the last call": wrote(99, token=3),
    "written in another group": wrote(99, group="b"),
    "received": History(exhausted=["a"], incidents={"a", "b"}),
}


@pytest.mark.parametrize("case", VIOLATIONS)
def test_checker_reports_only_the_expected_violation(case):
    assert list(find_violations(VIOLATIONS[case])) == [case.split()[0]]


def test_every_check_has_a_test_case():
    assert set(CHECKS) <= set(VIOLATIONS)


@pytest.mark.parametrize("case", VALID)
def test_checker_accepts_documented_behaviour(case):
    assert find_violations(VALID[case]) == {}


def test_only_waits_that_a_deployment_excuses_are_counted():
    histories = [
        VALID["delayed by deployments"],
        VALID["finished in time"],
        VIOLATIONS["starved beside deployments"],
    ]

    assert [sum(count_exemptions(history).values()) for history in histories] == [1, 0, 0]
