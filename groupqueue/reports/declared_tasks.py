"""Look up the tasks that this project declares."""

from __future__ import annotations

from groupqueue import handlers, registry
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.handlers.task_descriptions import TaskDescription
from groupqueue.registry import tasks as task_registry


def is_declared_task(name: str) -> bool:
    """Return whether a name is the dotted path of one of this project's tasks."""
    registry.discover()
    return task_registry.is_declared(name)


def find_task(name: str) -> TaskDescription | None:
    """Describe a declared task. The name may come from a URL, so it is never imported."""
    handler = handlers.registered().get(TASK_TOPICS[0])
    if handler and handler._describe_task and is_declared_task(name):
        return handler._describe_task(name)
    return None
