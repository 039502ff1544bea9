"""Django's `TaskResult`, for which type checkers know that each error has a `message`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, ParamSpec, TypeVar

from groupqueue.tasks import compat

if TYPE_CHECKING:
    from groupqueue.tasks.stored_results import GroupTaskError

    P = ParamSpec("P")
    R = TypeVar("R")

    class TaskResult(compat.TaskResult[P, R], Generic[P, R]):
        """A result from one of groupqueue's backends."""

        errors: list[GroupTaskError]  # type: ignore[assignment]

else:
    TaskResult = compat.TaskResult
