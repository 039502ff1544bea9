"""Tests for the combined fault-injection run and its oracle."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from proof.commits.oracle import CHECKS, Effect, History, Publication, find_violations
from proof.commits.verdict import summarize
from proof.soak.processes import REPOSITORY
from tests.database_servers import find_program


def message(number, **fields):
    default = Publication(number, "kind", "group", f"id-{number}", number, True, "fifo", 0, number)
    return default._replace(**fields)


def effects(*numbers):
    return [Effect(number, at=100) for number in numbers]


def swapped(first, second, **options):
    return History([message(1, **first), message(2, **second)], effects(2, 1), **options)


ONE, TWO = [message(1)], [message(1), message(2)]
PLAIN = {"once": False}
EDIT = {"kind": "edit", "coalesces": True}
EDITS = [message(number, **EDIT) for number in (1, 2, 3)]
SEPARATED_EDITS = [EDITS[0], message(2), EDITS[2]]
ETA = {"order": "eta", "delay": 5, "due_at": 6}
DELAY = {"order": "delay", "delay": 5, "due_at": 6, "transaction": 1}

VIOLATIONS = {
    "lost": History(TWO, effects(2)),
    "lost without once": History([message(1, **PLAIN)], []),
    "lost dead letter": History(ONE, [], dead_lettered={"id-1"}),
    "lost last edit": History(EDITS, effects(2)),
    "lost edit before another topic": History(SEPARATED_EDITS, effects(2, 3)),
    "lost redriven last edit": History(EDITS, effects(2), dead_lettered={"id-3"}),
    "reordered stale edit": History(EDITS, effects(3, 2), rolled_back=[(0, 1), (101, 102)]),
    "reordered by a failover": swapped({}, {}, rolled_back=[(99, 101)]),
    "duplicated": History(TWO, effects(1, 2, 1)),
    "duplicated by a redrive": History(ONE, effects(1, 1), dead_lettered={"id-1"}),
    "duplicated in a concurrent group": History([message(1, order="none")], effects(1, 1)),
    "duplicated within the retention": History(ONE, effects(1, 1), unprotected=[(80, 99)]),
    "uncommitted": History(ONE, effects(1, 2)),
    "partial": History(ONE, [Effect(1, 100, is_complete=False)]),
    "early": History([message(1, **DELAY)], [Effect(1, 5.99)]),
    "reordered": swapped({}, {}),
    "reordered without once": swapped(PLAIN, PLAIN),
    "reordered by a dead letter": swapped({}, {}, dead_lettered={"id-2"}),
    "reordered behind a hold": swapped({"delay": 5, "due_at": 6}, {}),
    "reordered by a scheduled message": swapped({}, ETA),
    "reordered etas": swapped(ETA, ETA | {"due_at": 7}),
    "reordered after an eta was due": swapped(ETA, {"due_at": 7}),
    "reordered equal delays": swapped(DELAY, DELAY),
    "reordered behind a scheduled message": History(
        [message(1, **ETA), message(2), message(3)], effects(3, 2, 1)
    ),
    "unfenced": History(TWO, [Effect(1, 100, token=8), Effect(2, 100, token=7)]),
    "discarded": History(ONE, effects(1), dead_letters_seen={"id-1": "poison"}),
}
VALID = {
    "in order": History(reversed(TWO), effects(1, 2)),
    "repeated without once": History([message(1, **PLAIN), message(2)], effects(1, 2, 1)),
    "repeated beyond the retention": History(ONE, effects(1, 1), unprotected=[(99, 101)]),
    "superseded": History(EDITS, effects(3)),
    "superseded after a redrive": History(SEPARATED_EDITS, effects(2, 3), dead_lettered={"id-1"}),
    "edit restored by a failover": History(EDITS, effects(3, 2), rolled_back=[(99, 101)]),
    "different groups": swapped({}, {"group": "other"}),
    "concurrent group": swapped({"order": "none"}, {"order": "none"}),
    "redriven": swapped({}, {}, dead_lettered={"id-1"}, dead_letters_seen={"id-1": "skipped"}),
    "eta not yet due": swapped(ETA, {}),
    "hold published before an eta": swapped(ETA, {"delay": 5, "due_at": 7}),
    "shorter delay": swapped(DELAY, DELAY | {"delay": 1}),
    "delay from a slow commit": swapped(DELAY, {"due_at": 50}),
    "due time rounded": History([message(1, **ETA)], [Effect(1, 5.999)]),
}


@pytest.mark.parametrize("case", VIOLATIONS)
def test_oracle_reports_only_the_expected_violation(case):
    assert list(find_violations(VIOLATIONS[case])) == [case.split()[0]]


def test_every_oracle_check_has_a_test_case():
    assert set(CHECKS) <= set(VIOLATIONS)


@pytest.mark.parametrize("case", VALID)
def test_oracle_accepts_documented_behaviour(case):
    assert find_violations(VALID[case]) == {}


def test_violation_fails_the_run():
    assert summarize({"faults.kill": 1}, {})["ok"]
    assert not summarize({"faults.kill": 1}, {"lost": ["1 had no effect"]})["ok"]


def test_run_fails_if_a_feature_was_never_exercised():
    verdict = summarize({"faults.kill": 1, "messages.batch": 0}, {})
    assert (verdict["ok"], verdict["never_exercised"]) == (False, ["messages.batch"])


@pytest.mark.long
@pytest.mark.timeout(0)
@pytest.mark.skipif(not find_program("initdb"), reason="requires the PostgreSQL server")
def test_short_run_passes_with_full_coverage():
    pytest.importorskip("psycopg")
    command = [sys.executable, "-m", "proof.commits", "--seconds=10", "--seed=1"]
    result = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert json.loads(result.stdout)["committed"] > 0
