"""Tests for the mutation testing tool."""

from __future__ import annotations

from pathlib import Path

import pytest

from proof import mutate

PYTHON = '''
"""A module."""
SIZES = [1]
Pair = tuple[int, int]

def add(total: int, more: int = 2) -> int:
    """Add."""
    log.info("adding %s", 3)
    if more == 0:
        raise ValueError(f"{more!r:>4} is 5")
    total += more
    return total
'''
LUA = """
local function add(list, more) -- 1 more
  if #list < 3 then
    table.insert(list, "2 < 3")
  end
  add_all(list,
    more)
  return list
end
"""


def mutated_lines(path: str, text: str) -> set[str]:
    """Return the changed line of each mutant that compiles, stripped of whitespace."""
    text = text.strip()
    source = text.encode()
    texts = [mutant.apply(source) for mutant in mutate.generate_mutants(path, source)]
    programs = [text.decode() for text in texts if mutate._compiles(path, text)]
    return {
        line.strip()
        for mutant in programs
        for line in set(mutant.split("\n")) - set(text.split("\n"))
    }


def test_statements_comparisons_and_integers_are_mutated():
    assert mutated_lines("a.py", PYTHON) == {
        "SIZES = [2]",
        "def add(total: int, more: int = 3) -> int:",
        "if more != 0:",
        "if more == 1:",
        "pass",
    }
    # Deleting one line of a two-line statement is a syntax error, so that mutant is skipped.
    assert mutated_lines("a.lua", LUA) == {"", "if #list >= 3 then", "if #list < 4 then"}


def test_sample_is_deterministic(tmp_path: Path):
    (tmp_path / "a.py").write_text(PYTHON)
    (tmp_path / "a.lua").write_text(LUA)
    first, again, other = (mutate.sample(tmp_path, seed, 4, ["."]) for seed in (1, 1, 2))
    assert first == again != other
    assert [mutant.path for mutant in first] == ["a.lua", "a.py"] * 2


def test_killed_and_surviving_mutants_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    (tmp_path / "tiny.py").write_text("TESTED = 1\nUNTESTED = 1\n")
    (tmp_path / "test_tiny.py").write_text("import tiny\nassert tiny.TESTED == 1, 'ONE'\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(mutate, "PYTEST", "test_tiny.py")
    assert mutate.main(["--within", "tiny.py"]) == 0
    *lines, summary = capsys.readouterr().out.splitlines()
    assert sorted(lines) == [
        "SURVIVED  tiny.py:2  UNTESTED = 1  [1 → 2]",
        "killed    tiny.py:1  TESTED = 1  [1 → 2]  (AssertionError: ONE)",
    ]
    assert summary == "1 of 2 mutants were killed"
    assert (tmp_path / "tiny.py").read_text() == "TESTED = 1\nUNTESTED = 1\n"


def test_later_tests_only_get_the_survivors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    (tmp_path / "tiny.py").write_text("A = 1\nB = 1\n")
    (tmp_path / "check.py").write_text("import sys, tiny\nassert getattr(tiny, sys.argv[1]) == 1\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(mutate, "PYTEST", "check.py")
    assert mutate.main(["--within", "tiny.py", "--tests", "A", "--tests", "B"]) == 0
    assert [line for line in capsys.readouterr().out.splitlines() if "mutants" in line] == [
        "Testing 2 mutants with: A",
        "1 of 2 mutants were killed",
        "Testing 1 mutants with: B",
        "2 of 2 mutants were killed",
    ]


def test_selection_without_tests_reports_no_survivors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    (tmp_path / "tiny.py").write_text("A = 1\n")
    (tmp_path / "exit_with.py").write_text("import sys\nsys.exit(int(sys.argv[1]))\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(mutate, "PYTEST", "exit_with.py")
    arguments = ["--within=tiny.py", f"--tests={pytest.ExitCode.NO_TESTS_COLLECTED:d}"]
    assert mutate.main(arguments) == 1
    assert "SURVIVED" not in capsys.readouterr().out
    assert mutate.main([*arguments, "--tests=0"]) == 0
    assert capsys.readouterr().out.count("SURVIVED") == 1


def test_timeout_counts_as_failure(tmp_path: Path):
    assert (
        mutate.run_tests(tmp_path, ["-c", "import signal; signal.pause()"], 0.1)
        == "timed out after 0 s"
    )
