"""Type-check tasks without Django's types. `tests/typed` is checked with django-stubs."""

import os
import subprocess
import sys

import pytest

from tests.markdown import ROOT

pytestmark = pytest.mark.slow

CONFIG = """
[mypy]
warn_unused_ignores = true
follow_imports = skip
ignore_missing_imports = true
no_site_packages = true

[mypy-groupqueue.tasks,groupqueue.tasks.decorators,groupqueue.tasks.compat,groupqueue.core.*]
follow_imports = silent

[mypy-groupqueue.tasks.stored_results]
follow_imports = silent
"""
PROGRAM = """
from typing import assert_type

from groupqueue.tasks import task

@task
def charge(order: int) -> None: ...

@task(max_attempts=3)
async def ship(order: int) -> str:
    return ""

charge.enqueue(17)
charge.enqueue("wrong")  # type: ignore[arg-type]
ship.using(priority=1).enqueue("wrong")  # type: ignore[arg-type]
assert_type(ship.call(17), str)
assert_type(ship.apply(17).errors[-1].message, str)
charge.enqueue(17).refresh()
task(max_atempts=3)  # type: ignore[call-overload]
"""


@pytest.mark.long
def test_mistakes_are_found_without_stubs(tmp_path):
    pytest.importorskip("mypy")  # Only the development environment has it.
    (tmp_path / "mypy.ini").write_text(CONFIG)
    (tmp_path / "program.py").write_text(PROGRAM)

    result = subprocess.run(
        [sys.executable, "-m", "mypy", "program.py"],
        cwd=tmp_path,
        env=os.environ | {"MYPYPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )

    assert result.returncode == 0, result.stdout + result.stderr
