"""Tests for the rule that no module imports from a test file."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts" / "check_test_imports.py"


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("from tests.test_other import helper", 1),
        ("from tests import test_other", 1),
        ("def test():\n    import tests.test_other", 1),
        ("from tests.helpers import test_data", 0),
    ],
)
def test_import_of_a_test_file_is_found(tmp_path: Path, source: str, count: int) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "test_other.py").touch()
    (tmp_path / "tests" / "test_one.py").write_text(source)

    violations = runpy.run_path(str(SCRIPT))["find_violations"](tmp_path)

    assert len(list(violations)) == count
