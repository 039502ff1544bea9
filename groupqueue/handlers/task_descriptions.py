"""What a task's declaration says, for packages that may not import `groupqueue.tasks`."""

from __future__ import annotations

from dataclasses import dataclass
from inspect import Signature


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskDescription:
    """A task's parameters and options, including those from TASK_OPTIONS."""

    signature: Signature
    """The parameters that callers supply, so without the task's context."""
    group: str
    """The format string, or the name of the function. Empty if the task has no such rule."""
    concurrency: int | None
    concurrency_key: str
    """Described like `group`."""
    limited_group: str
    """The group that enforces `concurrency`, if it is the same for every call."""
    coalesce: bool
    window_seconds: float
    timeout_seconds: float | None
    """None if the queue's HANDLER_TIMEOUT applies."""
