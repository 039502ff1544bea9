"""Django's Tasks framework on groupqueue: the names that a project uses, loaded when first used.

Celery, for one, imports the module `tasks` of every app, also where there is no such framework.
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

_HOMES = {
    "DummyBackend": "groupqueue.tasks.backends",
    "GroupQueueBackend": "groupqueue.tasks.backends",
    "GroupTask": "groupqueue.tasks.decorators",
    "ImmediateBackend": "groupqueue.tasks.backends",
    "task": "groupqueue.tasks.decorators",
}

__all__ = ["DummyBackend", "GroupQueueBackend", "GroupTask", "ImmediateBackend", "task"]


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
