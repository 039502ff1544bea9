"""Backends for Django's Tasks framework, with support for groups.

Names are imported lazily because tools such as Celery import every app's `tasks` module, even if
the Tasks framework isn't installed.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from groupqueue.tasks.backends import DummyBackend as DummyBackend
    from groupqueue.tasks.backends import GroupQueueBackend as GroupQueueBackend
    from groupqueue.tasks.backends import ImmediateBackend as ImmediateBackend
    from groupqueue.tasks.decorators import GroupTask as GroupTask
    from groupqueue.tasks.decorators import task as task

_EXPORTS = {
    "DummyBackend": "groupqueue.tasks.backends",
    "GroupQueueBackend": "groupqueue.tasks.backends",
    "GroupTask": "groupqueue.tasks.decorators",
    "ImmediateBackend": "groupqueue.tasks.backends",
    "task": "groupqueue.tasks.decorators",
}

__all__ = ["DummyBackend", "GroupQueueBackend", "GroupTask", "ImmediateBackend", "task"]


def __getattr__(name: str) -> Any:
    if name not in _EXPORTS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_EXPORTS[name]), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
