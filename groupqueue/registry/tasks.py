"""The tasks that this process has declared, for code that also runs without the Tasks framework."""

from __future__ import annotations

import sys
import zlib
from collections.abc import Callable
from typing import Any, NamedTuple

from django.dispatch import Signal

from groupqueue.common.signatures import get_signature


class _OwnTask(NamedTuple):
    module: str
    digest: str
    queue: str


_own: dict[str, _OwnTask] = {}
"""The tasks that this process has declared, by path."""
windows_ms: dict[str, int] = {}
"""The length of each task's window, by the task's label, because many tasks share one topic."""

task_tick_published = Signal()
"""For internal use. Sent with the `payload` and `message_id` of a scheduled task."""


def record(path: str, function: Callable[..., Any], queue: str) -> None:
    """Record that this process has a task."""
    parameters = " ".join(get_signature(function).parameters)
    digest = checksum(path) + checksum(parameters)
    _own[path] = _OwnTask(function.__module__, digest, queue)


def is_declared(path: str) -> bool:
    """Return whether this process has declared a task, even if its path doesn't lead to it."""
    return path in _own


def get_paths(queue: str | None = None) -> list[str]:
    """Return the paths of this process's tasks, or of those that use a queue by default."""
    return [path for path, task in _get_imported_tasks().items() if queue in (None, task.queue)]


def get_modules() -> set[str]:
    """Return the names of the modules that have declared this process's tasks."""
    return {task.module for task in _get_imported_tasks().values()}


def get_digests() -> set[str]:
    """Return the digests of this process's tasks. See worker/known_tasks.py."""
    return {task.digest for task in _get_imported_tasks().values()}


def checksum(text: str) -> str:
    """Return the checksum of a task's path or of its parameter names."""
    return f"{zlib.crc32(text.encode(errors='replace')):08x}"


def _get_imported_tasks() -> dict[str, _OwnTask]:
    declared = list(_own.items())  # Another thread may be importing more tasks.
    # A module whose import failed halfway isn't in sys.modules.
    return {path: task for path, task in declared if task.module in sys.modules}
