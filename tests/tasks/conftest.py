"""Fixtures for the task tests, which are skipped if the Tasks framework isn't installed."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

import pytest
from django.db import connection

from groupqueue.registry import tasks as task_registry
from tests import settings

Define = Callable[..., Any]


class SkippedModule(pytest.Module):
    """A test module that can't be imported."""

    def collect(self) -> NoReturn:
        pytest.skip("The Tasks framework is not installed")


def pytest_pycollect_makemodule(module_path: Path, parent: pytest.Collector) -> Any:
    if hasattr(settings, "TASKS"):
        return None
    return SkippedModule.from_parent(parent, path=module_path)


@pytest.fixture
def finished() -> Iterator[list[Any]]:
    """The task results from `task_finished` signals that were sent outside a transaction."""
    from groupqueue.tasks import compat

    results = []

    def receive(task_result: Any, **_: object) -> None:
        if not connection.in_atomic_block:
            results.append(task_result)

    compat.task_finished.connect(receive)
    yield results
    compat.task_finished.disconnect(receive)


@pytest.fixture
def define(monkeypatch: pytest.MonkeyPatch) -> Define:
    """Return a function that builds a module from source, with `task` and `calls` predefined."""
    from groupqueue.tasks import compat, options, schedules, task

    monkeypatch.setattr(options, "_time_limited_tasks", {})
    monkeypatch.setattr(schedules, "_declared", {})
    monkeypatch.setattr(task_registry, "windows_ms", {})
    monkeypatch.setattr(task_registry, "_own", {})

    def define(source: str, name: str = "tests.jobs", **names: object) -> ModuleType:
        module = ModuleType(name)
        monkeypatch.setitem(sys.modules, name, module)
        vars(module).update({"task": task, "calls": [], **names})
        source = source.replace("django.tasks", compat.Task.__module__.removesuffix(".base"))
        exec(compile(textwrap.dedent(source), "<string>", "exec", dont_inherit=True), vars(module))
        return module

    return define
