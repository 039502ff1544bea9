"""Let tests replace the methods of a task, although its fields are frozen."""

from __future__ import annotations

from dataclasses import FrozenInstanceError
from inspect import ismethod
from typing import Any

_METHODS = (
    "enqueue",
    "aenqueue",
    "using",
    "call",
    "acall",
    "apply",
    "aapply",
    "get_result",
    "aget_result",
)


def allow_patching(task_class: Any) -> None:
    """Set `__setattr__` and `__delattr__`, which a frozen dataclass can't define in its body."""
    task_class.__setattr__ = _set_method
    task_class.__delattr__ = _restore_method


def _set_method(task: object, name: str, value: object) -> None:
    _restore_method(task, name)  # This also rejects any name that isn't a method.
    # pytest's monkeypatch undoes a patch by assigning the original method. Storing that on the task
    # would hide later patches of its class.
    is_original = ismethod(value) and value == getattr(task, name)
    if not is_original:
        vars(task)[name] = value


def _restore_method(task: object, name: str) -> None:
    if name not in _METHODS:
        raise FrozenInstanceError(
            f"cannot change {name!r} of a task: call using() to change an option, or patch one of"
            f" {', '.join(_METHODS)}"
        )
    vars(task).pop(name, None)
