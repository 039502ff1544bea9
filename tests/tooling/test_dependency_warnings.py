"""Test which warnings fail the suite."""

from __future__ import annotations

import importlib
import os
import re
import subprocess
import sys
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from django.db.models import DateTimeField
from django.utils.deprecation import RemovedInNextVersionWarning

from tests.markdown import ROOT

DEPENDENCY = """
import warnings

def warn(category, stacklevel=1):
    warnings.warn("example", category, stacklevel)

def call(function):
    function()
"""
PLUGIN = """
import warnings

warnings.warn("at startup", DeprecationWarning)

def pytest_runtest_call():
    warnings.warn("in a hook", UserWarning)
"""
EXAMPLES = """
import threading, warnings

def test_plain(): pass
def test_warning(): warnings.warn("ours", DeprecationWarning)
def test_leak(): open(__file__)
def test_thread():
    thread = threading.Thread(target=lambda: 1 / 0)
    thread.start()
    thread.join()
"""
Import = Callable[[str], Any]


@pytest.fixture
def import_dependency(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Import]:
    """Return a function that imports source code as a module of an installed package."""
    folder = tmp_path / "site-packages"
    folder.mkdir()
    package = importlib.import_module("sqlparse")
    monkeypatch.setattr(package, "__path__", [str(folder)])
    monkeypatch.setattr(package, "example", None, raising=False)

    def import_source(source: str) -> Any:
        (folder / "example.py").write_text(source)
        return importlib.import_module("sqlparse.example")

    yield import_source
    sys.modules.pop("sqlparse.example", None)


@pytest.mark.parametrize(
    "source",
    [
        DEPENDENCY + "warn(UserWarning)",
        DEPENDENCY + "warn(RuntimeWarning)",
        DEPENDENCY + "warn(DeprecationWarning)",
        "is_one = len('a') is 1",
    ],
    ids=["user", "runtime", "deprecation", "syntax"],
)
def test_import_of_a_dependency_may_warn(import_dependency: Import, source: str) -> None:
    with warnings.catch_warnings(record=True) as shown:
        import_dependency(source)

    assert len(shown) == 1


def test_ignored_warning_of_a_dependency_is_not_shown(import_dependency: Import) -> None:
    text = "It looks like `register_random` was passed an object"
    with warnings.catch_warnings(record=True) as shown:
        import_dependency(f"import warnings; warnings.warn({text!r})")

    assert shown == []


def test_dependency_may_use_a_deprecated_feature(import_dependency: Import) -> None:
    dependency = import_dependency(DEPENDENCY + "def work(): warn(DeprecationWarning, 2)")

    with warnings.catch_warnings(record=True) as shown:
        dependency.work()

    assert len(shown) == 1


def test_our_import_of_a_deprecated_module_fails(import_dependency: Import) -> None:
    with pytest.raises(DeprecationWarning):
        # The frames are those of warn(), the module, import_module() and the fixture.
        import_dependency(DEPENDENCY + "warn(DeprecationWarning, 4)")


@pytest.mark.parametrize(
    ("category", "stacklevel"),
    [
        (DeprecationWarning, 2),
        (RemovedInNextVersionWarning, 1),
        (ResourceWarning, 1),
        (UserWarning, 1),
    ],
)
def test_warning_about_our_call_fails(
    import_dependency: Import, category: type[Warning], stacklevel: int
) -> None:
    with pytest.raises(category):
        import_dependency(DEPENDENCY).warn(category, stacklevel)


def test_warning_about_our_call_in_another_thread_fails(import_dependency: Import) -> None:
    with ThreadPoolExecutor() as executor, pytest.raises(UserWarning):
        executor.submit(import_dependency(DEPENDENCY).warn, UserWarning).result()


def test_naive_datetime_fails() -> None:
    with pytest.raises(RuntimeWarning, match="naive"):
        DateTimeField().get_prep_value("2026-01-01 12:00")


def test_our_warning_fails_even_if_it_blames_a_dependency(import_dependency: Import) -> None:
    def callback() -> None:
        warnings.warn("ours", DeprecationWarning, stacklevel=2)

    with pytest.raises(DeprecationWarning):
        import_dependency(DEPENDENCY).call(callback)


@pytest.mark.slow
def test_plugin_may_warn_but_tests_may_not(tmp_path: Path) -> None:
    (tmp_path / "test_examples.py").write_text(EXAMPLES)
    (tmp_path / "plugin.py").write_text('__name__ = "sqlparse.plugin"' + PLUGIN)
    (tmp_path / "conftest.py").write_text("from plugin import pytest_runtest_call")
    command = [sys.executable, "-m", "pytest", "-c", str(ROOT / "pyproject.toml"), "-rA"]
    command += [f"--rootdir={tmp_path}", f"--confcutdir={tmp_path}", "test_examples.py"]
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")
    }

    result = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )

    outcomes = re.findall(r"(?m)^([A-Z]+) \S+::test_(\w+)", result.stdout)
    assert {name: outcome for outcome, name in outcomes} == {
        "plain": "PASSED",
        "warning": "FAILED",
        "leak": "FAILED",
        "thread": "FAILED",
    }, result.stdout + result.stderr
    assert "at startup" in result.stdout
    assert "in a hook" in result.stdout
