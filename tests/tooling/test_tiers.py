"""Tests for the division of the suite into tiers, and for the CI jobs that run them."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest
import yaml

from tests.markdown import ROOT
from tests.worker.fork_server import run_python

EXAMPLES = """
import pytest
from tests.worker.databases import requires_postgresql

@pytest.fixture
def harness(): pass
@pytest.fixture
def worker(harness): pass

def test_plain(): pass
@pytest.mark.quick
def test_exempt(worker): pass
def test_fixture(worker): pass
@pytest.mark.long
def test_long(): pass
@pytest.mark.quick
@requires_postgresql
def test_server(): pass
"""
QUICK = ["plain", "exempt"]
SLOW = ["fixture", "long", "server"]


def collect(tmp_path: Path, source: str, arguments: list[str]) -> list[str]:
    (tmp_path / "test_examples.py").write_text(source)
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("GROUPQUEUE_TEST_ALL", None)
    environment.pop("PYTEST_ADDOPTS", None)
    command = ["-m", "pytest", "-p", "tests.tiers", "--collect-only", "-q", *arguments]

    result = run_python(*command, cwd=tmp_path, env=environment)

    assert result.returncode == 0, result.stdout + result.stderr
    return re.findall(r"(?m)::test_(\S+)$", result.stdout)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [([], QUICK), (["-m", "slow"], SLOW), (["test_examples.py"], QUICK + SLOW)],
    ids=["default", "marker", "path"],
)
def test_selection(tmp_path: Path, arguments: list[str], expected: list[str]) -> None:
    assert collect(tmp_path, EXAMPLES, arguments) == expected


@pytest.mark.skipif(not (ROOT / ".ci").exists(), reason="this isn't a complete checkout")
def test_workflow_has_a_job_for_each_step() -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    steps = re.findall(r"(?m)^step_(\w+)\(\)", (ROOT / ".ci/run").read_text())
    versions = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())

    # The `quick` job does what these two steps do, on every version.
    others = [step for step in steps if step not in {"quick", "newest"}]
    assert workflow["jobs"]["checks"]["strategy"]["matrix"]["step"] == others
    assert workflow["jobs"]["quick"]["strategy"]["matrix"]["python"] == versions


@pytest.mark.skipif(not (ROOT / ".ci").exists(), reason="this isn't a complete checkout")
def test_actions_run_on_node_24() -> None:
    first_versions = {
        "actions/checkout": 5,
        "actions/download-artifact": 7,
        "actions/setup-python": 6,
        "actions/upload-artifact": 6,
        "mamba-org/setup-micromamba": 3,
        "Vampire/setup-wsl": 7,
    }
    text = "".join(path.read_text() for path in (ROOT / ".github").rglob("*.yml"))
    used = re.findall(r"uses: (\S+)@v(\d+)", text)

    assert {action for action, _version in used} == first_versions.keys()
    for action, version in used:
        assert int(version) >= first_versions[action], action


MYSQL_EXAMPLES = """
import pytest
from tests.worker.databases import requires_mysql

@pytest.mark.long
@pytest.mark.parametrize("name", ["sqlite", pytest.param("mysql", marks=requires_mysql)])
def test_everywhere(name): pass
@pytest.mark.long
@requires_mysql
def test_dialect(): pass
"""


@pytest.mark.slow
def test_only_repeated_cases_for_mysql_are_extended(tmp_path: Path) -> None:
    selected = collect(tmp_path, MYSQL_EXAMPLES, ["-m", "not extended"])

    assert selected == ["everywhere[sqlite]", "dialect"]
