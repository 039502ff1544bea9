"""Test that the make targets use the right Python and settings, whatever the shell has."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import shell_settings
from tests.markdown import ROOT
from tests.tooling.programs import run_with_programs, write_program

# A stand-in for an interpreter. For pytest and manage.py, it prints its arguments and variables.
PYTHON = """#!/bin/sh
case "$*" in
    "-m venv"*) mkdir -p "$3/bin" && cp "$0" "$3/bin/python" ;;
    "-m pytest"* | manage.py*) echo "{version} ran $*" && env ;;
    *"print(sys.version)"* | -V) echo {version} ;;
    *cpu_count*) echo 2 ;;
esac
"""
OTHER_PROJECT = {
    "CELERY_BROKER_URL": "other",
    "DATABASE_URL": "other",
    "DJANGO_CONFIGURATION": "Other",
    "DJANGO_SETTINGS_MODULE": "other.settings",
    "PGDATABASE": "other",
    "PROMETHEUS_MULTIPROC_DIR": "other",
    "REDIS_URL": "other",
    "SENTRY_DSN": "other",
}
OTHER_TOOLS = ("PYTEST_ADDOPTS", "PYTHONHOME", "PYTHONPATH", "PYTHONWARNINGS", "VIRTUAL_ENV")


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A fresh clone, with stand-ins for two versions of Python."""
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    for name in ("Makefile", "constraints.txt", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    write_program(tmp_path / "python3", PYTHON.format(version="3.11"))
    write_program(tmp_path / "python3.15", PYTHON.format(version="3.15"))
    return tmp_path


def make(clone: Path, *arguments: str, **variables: str) -> str:
    result = run_with_programs(clone, "make", "--silent", *arguments, **variables)
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.parametrize("target", ["demo", "test"])
def test_targets_ignore_another_projects_settings(clone: Path, target: str) -> None:
    names = {*OTHER_PROJECT, *OTHER_TOOLS, *shell_settings.PREFIXES}
    kept = {"GROUPQUEUE_TEST_SERVERS", "PIP_INDEX_URL"}

    output = make(clone, target, **dict.fromkeys(names | kept, "other"))

    assert {name for name in names | kept if f"\n{name}=other" in output} == kept


def test_variable_on_the_command_line_is_passed_on(clone: Path) -> None:
    assert "\nPYTEST_ADDOPTS=-x\n" in make(clone, "test", "PYTEST_ADDOPTS=-x")


def test_path_selects_tests_of_every_tier(clone: Path) -> None:
    assert "-m not slow\n" in make(clone, "test")
    output = make(clone, "test", "TESTS=tests/admin")

    assert " tests/admin\n" in output
    assert "not slow" not in output


@pytest.mark.parametrize("target", ["model", "test-all"])
def test_worker_simulation_gets_new_seeds(clone: Path, target: str) -> None:
    commands = make(clone, "--dry-run", target).replace("\\\n", "").splitlines()

    [command] = [command for command in commands if "MODEL_EXAMPLES=" in command]
    arguments = command.partition("-m pytest")[2].split()
    assert "tests/worker/test_lease_table.py" in arguments
    assert {"-k", "-m"}.isdisjoint(arguments)


def test_chosen_python_replaces_the_environment_of_another(clone: Path) -> None:
    assert "3.11 ran" in make(clone, "demo", "test")

    output = make(clone, "demo", "test", "PYTHON=python3.15")

    assert (output.count("3.15 ran"), output.count("3.11 ran")) == (2, 0)
    (clone / ".venv/marker").touch()
    assert "3.15 ran" in make(clone, "test", "PYTHON=python3.15")
    assert "3.15 ran" in make(clone, "test")
    assert (clone / ".venv/marker").exists()
    assert "3.11 ran" in make(clone, "test", "PYTHON=python3")


def test_missing_python_is_an_error_and_spares_the_environment(clone: Path) -> None:
    make(clone, "test")

    result = run_with_programs(clone, "make", "test", "PYTHON=python3.99")

    assert result.returncode != 0
    assert "'python3.99' was not found" in result.stderr
    assert (clone / ".venv/.with-test").exists()


@pytest.mark.slow
def test_pytest_ignores_another_projects_settings() -> None:
    environment = {"PATH": os.environ["PATH"], **OTHER_PROJECT}

    result = subprocess.run(
        [sys.executable, "-m", "pytest", "--collect-only", "tests/tooling/test_noxfile.py"],
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )

    assert result.returncode == 0, result.stdout + result.stderr
