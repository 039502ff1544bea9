"""Look up the tasks that this project declares."""

from __future__ import annotations

from groupqueue import conf, handlers, registry
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.generated_groups import CONCURRENCY_PREFIX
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


def find_task_queue(name: str) -> str | None:
    """Return the queue that a declared task uses, unless a call chooses another one."""
    if is_declared_task(name):
        for queue in conf.configured_queues():
            if name in task_registry.get_paths(queue):
                return queue
    return None


def find_limited_tasks(group: str) -> list[str]:
    """Return the paths of the tasks whose `concurrency` option sends every call to a group."""
    if not group.startswith(CONCURRENCY_PREFIX):
        return []
    registry.discover()
    paths = []
    for path in sorted(task_registry.get_paths()):
        task = find_task(path)
        if task and task.limited_group == group:
            paths.append(path)
    return paths
