"""Run the calls of ImmediateBackend.

Django's backend has no hooks for a call's arguments, its return value or its exception.
"""

from __future__ import annotations

import traceback
from dataclasses import dataclass
from typing import Any

from django.utils import timezone

from groupqueue import conf
from groupqueue.payloads.argument_types import Arguments
from groupqueue.tasks import compat, production_values
from groupqueue.tasks.compat import TaskContext, TaskError, TaskResult, TaskResultStatus


@dataclass(frozen=True)
class ImmediateCall:
    """A call that runs in the thread that enqueued it."""

    backend: compat.ImmediateBackend
    result: TaskResult[..., Any]
    types: dict[str, Any] | None

    def run(self) -> None:
        """Run the task, update its result and send Django's signals."""
        result = self.result
        sender = type(self.backend)
        self._update(enqueued_at=timezone.now())
        compat.task_enqueued.send(sender, task_result=result)

        now = timezone.now()
        self._update(status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now)
        result.worker_ids.append(self.backend.worker_id)
        compat.task_started.send(sender, task_result=result)
        try:
            self._update(_return_value=self._call_function())
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            path = f"{type(error).__module__}.{type(error).__qualname__}"
            text = traceback.format_exc()
            result.errors.append(TaskError(exception_class_path=path, traceback=text))
            self._finish(TaskResultStatus.FAILED)  # Receivers can read sys.exception().
            if conf.task_options(self.backend.alias).eager:
                raise
        else:
            self._finish(TaskResultStatus.SUCCESSFUL)

    def _call_function(self) -> Any:
        result = self.result
        args, kwargs = Arguments(result.args, result.kwargs, self.types).restore()
        context = [TaskContext(task_result=result)] if result.task.takes_context else []
        value = result.task.call(*context, *args, **kwargs)
        return compat.normalize_json(production_values.check_return_value(result.task, value))

    def _finish(self, status: TaskResultStatus) -> None:
        self._update(status=status, finished_at=timezone.now())
        compat.task_finished.send(type(self.backend), task_result=self.result)

    def _update(self, **fields: Any) -> None:
        for name, value in fields.items():
            object.__setattr__(self.result, name, value)  # The result is frozen.
