"""Check that the smoke tests listed in the noxfile exist."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[2]


def _get_smoke_tests(selection: str) -> tuple[str, ...]:
    """Read a selection from the noxfile's source, because nox may not be installed."""
    parsed = ast.parse((REPOSITORY / "noxfile.py").read_text())
    [paths] = [
        ast.literal_eval(node.value)
        for node in parsed.body
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == selection
    ]
    return tuple(paths)


@pytest.mark.parametrize("selection", ["SMOKE", "NEWEST_SMOKE"])
def test_smoke_tests_exist(selection: str) -> None:
    for name in _get_smoke_tests(selection):
        path, _, test = name.partition("::")
        assert (REPOSITORY / path).exists()
        if test:
            defined = ast.parse((REPOSITORY / path).read_text()).body
            assert test in {getattr(node, "name", "") for node in defined}
