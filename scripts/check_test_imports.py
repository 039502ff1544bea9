"""Fail if any module imports from a test file. Shared code belongs in a helper or a conftest.py."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[1]


def find_violations(root: Path) -> Iterator[str]:
    """Yield a description of each import of a test file."""
    paths = sorted(root.glob("tests/**/*.py"))
    test_modules = {
        ".".join(path.relative_to(root).with_suffix("").parts)
        for path in paths
        if path.name.startswith("test_")
    }
    for path in paths:
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                for module in sorted(test_modules.intersection(_get_modules(node))):
                    yield f"{path.relative_to(root)}:{node.lineno}: imports {module}"


def _get_modules(node: ast.Import | ast.ImportFrom) -> list[str]:
    names = [alias.name for alias in node.names]
    if isinstance(node, ast.Import):
        return names
    return [str(node.module), *(f"{node.module}.{name}" for name in names)]


if __name__ == "__main__":
    if violations := list(find_violations(ROOT)):
        hint = "Move what they share to conftest.py, or to a helper module named for its job."
        sys.exit("\n".join([*violations, hint]))
