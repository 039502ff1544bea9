"""Fixtures for the task tests, which are skipped if the Tasks framework isn't installed."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

from tests import settings

collect_ignore_glob = [] if hasattr(settings, "TASKS") else ["test_*"]

Define = Callable[..., Any]


@pytest.fixture
def define(monkeypatch: pytest.MonkeyPatch) -> Define:
    """Return a function that builds a module from source, with `task` and `calls` predefined."""
    from groupqueue.tasks import compat, options, task

    monkeypatch.setattr(options, "_once_databases", set())

    def define(source: str, name: str = "tests.jobs", **names: object) -> ModuleType:
        module = ModuleType(name)
        monkeypatch.setitem(sys.modules, name, module)
        vars(module).update({"task": task, "calls": [], **names})
        source = source.replace("django.tasks", compat.Task.__module__.removesuffix(".base"))
        exec(textwrap.dedent(source), vars(module))
        return module

    return define
