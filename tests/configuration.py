"""Change the settings of the test project's queues and task backend."""

from __future__ import annotations

from typing import Any


def configure_queue(settings: Any, **options: object) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}


def configure_queues(settings: Any, **options: object) -> None:
    settings.GROUPQUEUE = {name: keys | options for name, keys in settings.GROUPQUEUE.items()}


def use_immediate(settings: Any, **options: object) -> None:
    settings.TASKS = {
        "default": {"BACKEND": "groupqueue.tasks.ImmediateBackend", "OPTIONS": options}
    }


def configure_tasks(settings: Any, **options: object) -> None:
    settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": options}}
