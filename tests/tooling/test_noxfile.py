"""Check that the smoke tests listed in the noxfile exist."""

from __future__ import annotations

import ast
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]


def _get_smoke_tests() -> tuple[str, ...]:
    """Read SMOKE from the noxfile's source, because nox may not be installed."""
    parsed = ast.parse((REPOSITORY / "noxfile.py").read_text())
    [paths] = [
        ast.literal_eval(node.value)
        for node in parsed.body
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "SMOKE"
    ]
    return tuple(paths)


def test_smoke_tests_exist() -> None:
    for name in _get_smoke_tests():
        path, _, test = name.partition("::")
        assert (REPOSITORY / path).exists()
        if test:
            defined = ast.parse((REPOSITORY / path).read_text()).body
            assert test in {getattr(node, "name", "") for node in defined}
