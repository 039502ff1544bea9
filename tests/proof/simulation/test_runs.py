"""Tests that run the simulator. Its seams are permanent, so each needs a new process."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from proof.mutate import copy_checkout
from proof.simulation.mutants import ROOT, Edit, OutdatedRevert, revert
from support.servers import is_available
from tests.platforms import requires_linux
from tests.worker.databases import requires_postgresql

pytestmark = [
    pytest.mark.long,
    requires_linux("the simulator"),
    requires_postgresql,
    pytest.mark.skipif(not is_available("redis"), reason="requires redis-server"),
]

NEVER_RESTORES = Edit(
    "outbox/durable/checking.py", "            yield from self._check_rows()\n", ""
)


def simulate(
    *arguments: object, root: Path = ROOT, hash_seed: str = "random"
) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "proof.simulation", *map(str, arguments)]
    environment = os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(root)}
    environment.pop("DJANGO_SETTINGS_MODULE", None)
    return subprocess.run(
        command, cwd=root, env=environment, capture_output=True, text=True, check=False
    )


def read_digests(result: subprocess.CompletedProcess[str]) -> dict[str, str]:
    assert result.returncode == 0, result.stdout + result.stderr
    return dict(re.findall(r"(?m)^Digest of (.*): (\w+)$", result.stdout))


def test_seed_replays_exactly_whatever_the_hash_seed_and_earlier_runs() -> None:
    first = read_digests(simulate("--count=14", "--digest", hash_seed="1"))
    second = read_digests(simulate("--seed=7", "--count=7", "--digest", hash_seed="2"))

    assert len(set(first.values())) == 14
    assert len(second) == 7
    assert second.items() <= first.items()


def test_saved_plan_fails_if_it_misses_a_point(tmp_path: Path) -> None:
    plans = {
        "trap": "trap site=renamed_script\nenqueue\nwait",
        "failover": "enqueue\nwait\nrollback site=publish_with count=9",
        "subject": "operate action=cancel subject=m0\nwait",
        "release": "stall\nrelease",
        "shard": "flush shard=1",
        "worker": "kill worker=1",
        "reached": "trap role=sender site=publish_with message=m0\nenqueue\nreach\nflush",
    }
    for name, text in plans.items():
        (tmp_path / f"{name}.plan").write_text(text)

    result = simulate(
        *(f"--plan={tmp_path / name}.plan" for name in plans), "--evidence", tmp_path / "out"
    )

    assert result.returncode == 1, result.stdout + result.stderr
    failed = re.findall(r"(?m)^FAILED (\w+): outdated plan", result.stdout)
    assert failed == ["trap", "failover", "subject", "release", "shard", "worker"]


@pytest.mark.timeout(1500)  # Shrinking takes many runs, each of which waits in vain for a task.
def test_failure_leaves_a_shrunk_plan_and_a_trace_that_replay(tmp_path: Path) -> None:
    copy = copy_checkout(ROOT, tmp_path)
    evidence = tmp_path / "evidence"
    with revert(copy, [NEVER_RESTORES]):
        options = ("--profile=order", "--count=50", "--max-failures=1", "--evidence", evidence)
        search = simulate(*options, root=copy)
        [plan] = evidence.glob("*.plan")
        trace = plan.with_suffix(".trace")
        found = trace.read_text()
        trace.unlink()
        plan.write_text(f"# My notes.\n{plan.read_text()}")
        replay = simulate("--plan", plan, "--evidence", evidence, root=copy)

    assert search.returncode == replay.returncode == 1, search.stdout + replay.stdout
    assert re.search(r"(?m)^FAILED seed \d+ order: lost: m\d never took effect", search.stdout)
    assert len(re.findall(r"(?m)^[a-z]", plan.read_text())) <= 7
    assert re.search(r"web\d/sender +publish_with .*<m\d>", found)
    assert trace.read_text() == found
    assert plan.read_text().startswith("# My notes.")


def test_revert_that_no_longer_applies_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(OutdatedRevert, match=r"checking\.py"), revert(tmp_path, [NEVER_RESTORES]):
        pass


def test_search_that_selects_no_plans_is_rejected() -> None:
    result = simulate("--small=running", "--seed=999999")

    assert result.returncode == 2
    assert "no plans" in result.stderr
