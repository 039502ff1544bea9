"""Import tasks by their dotted paths."""

from __future__ import annotations

import functools
import logging
import os
import sys
from importlib import import_module
from typing import Any

from django.apps import apps

from groupqueue.core.exception_chains import get_message
from groupqueue.exceptions import UnknownTask
from groupqueue.registry import import_or_unregister
from groupqueue.registry import tasks as task_registry
from groupqueue.tasks.compat import InvalidTask, Task
from groupqueue.tasks.options import get_options, select_handler_options

log = logging.getLogger("groupqueue")

_DECLARATION_HINT = (
    "@task must be the outermost decorator of a module-level function in an installed app, and the"
    " task must not be assigned to a different name"
)
_MOVE_HINT = (
    'If it has moved, see "Moving a task" in the manual'
    " (docs/how-to/deploying-changes.md#moving-a-task)"
)


def load_task(path: str) -> Task[..., Any]:
    """Import a task from an untrusted dotted path, or raise UnknownTask."""
    module, _dot, name = path.rpartition(".")
    if module not in sys.modules and not _is_in_project(module):
        text = f"{path!r} is not in an installed app or in the settings package"
        raise _not_found(path, text)
    try:
        if module not in sys.modules:
            import_or_unregister(module)
        # import_string() may import the whole path, which the check above doesn't cover.
        task = getattr(import_module(module), name)
    except (Exception, SystemExit) as error:
        text = f"the task {path!r} cannot be imported: {get_message(error)}"
        lacks_name = module in sys.modules  # The module was imported, so the name is missing.
        # Compare the path, because a missing dependency raises ModuleNotFoundError too.
        lacks_module = isinstance(error, ModuleNotFoundError) and path.startswith(f"{error.name}.")
        if lacks_name or lacks_module:
            raise _not_found(path, text) from error
        raise UnknownTask(text) from error  # The module is broken, so the task may still exist.
    if not isinstance(task, Task):
        raise _not_found(path, f"{path!r} is not a task; its type is {type(task).__name__}")
    return task


def validate_importable(task: Task[..., Any]) -> None:
    """Raise InvalidTask if a worker could not import this task by its dotted path."""
    path = task.module_path
    module = task.func.__module__
    if module in ("__main__", "__mp_main__"):
        raise InvalidTask(
            f"workers cannot import {path!r} because it is defined in a script: {_DECLARATION_HINT}"
        )
    try:
        found = load_task(path)
    except UnknownTask as error:
        raise InvalidTask(str(error)) from error
    if found is not task and _get_definition(found) != _get_definition(task):
        raise InvalidTask(
            f"{path!r} refers to a different task, which workers would run instead of this one:"
            f" {_DECLARATION_HINT}"
        )
    if apps.apps_ready:
        _warn_if_outside_project(module)


def _not_found(path: str, text: str) -> UnknownTask:
    """Return the error for a path without a task, and mark it if the task may have been deleted."""
    if task_registry.is_declared(path):
        return UnknownTask(f"{text}: {_DECLARATION_HINT}")
    error = UnknownTask(f"{text}. {_MOVE_HINT}")
    error._absent_path = path  # Lets the worker drop the ticks of a deleted task's schedule.
    return error


def _get_definition(task: Task[..., Any]) -> tuple[object, ...]:
    """Return what a worker takes from the task that it imports, for comparing two tasks."""
    options = get_options(task, alias="")  # This matches no backend, so TASK_OPTIONS is ignored.
    return task.module_path, task.takes_context, select_handler_options(options)


@functools.cache
def _warn_if_outside_project(module: str) -> None:
    if not _is_in_project(module):
        log.warning(
            "Module %r is not in an installed app, so workers will not import it on demand. To"
            " let them run its tasks, add its app to INSTALLED_APPS, or import the module in an"
            " app's handlers.py",
            module,
            extra={"action": "task_outside_apps"},
        )


def _is_in_project(module: str) -> bool:
    """Return whether a module is in an installed app or in the package of the settings."""
    # The settings package belongs to the project but is rarely an app.
    settings_package = os.environ.get("DJANGO_SETTINGS_MODULE", "").partition(".")[0]
    packages = {settings_package}
    for config in apps.get_app_configs():
        packages.add(config.name)
        # An app may extend another under a new name, as wagtail.search extends modelsearch.
        for base in type(config).__mro__:
            packages.add(getattr(base, "name", ""))
    packages.discard("")
    return any(module == package or module.startswith(f"{package}.") for package in packages)
