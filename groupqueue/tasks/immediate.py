"""Run the calls of ImmediateBackend and, with EAGER, keep their results.

Django's backend has no hooks for a call's arguments, its return value or its exception.
"""

from __future__ import annotations

import copy
import os
import threading
import traceback
from dataclasses import dataclass
from typing import Any

from django.core.signals import setting_changed
from django.db import connections
from django.dispatch import receiver
from django.utils import timezone

from groupqueue import conf
from groupqueue.handlers import exits
from groupqueue.handlers.argument_types import Arguments
from groupqueue.tasks import compat, production_values
from groupqueue.tasks.compat import TaskContext, TaskError, TaskResult, TaskResultStatus

MAX_RESULTS = 1000

_results: dict[str, TaskResult[..., Any]] = {}
"""The latest results by id, oldest first. Not on the backend, since each thread has its own."""
_results_lock = threading.Lock()


@dataclass(frozen=True)
class ImmediateCall:
    """A call that runs in the thread that enqueued it."""

    backend: compat.ImmediateBackend
    result: TaskResult[..., Any]
    types: dict[str, Any] | None
    keeps_result: bool

    def run(self) -> None:
        """Run the task, update its result and send Django's signals."""
        result = self.result
        sender = type(self.backend)
        self._update(enqueued_at=timezone.now())
        if self.keeps_result:
            _keep(result)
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
        exits.watch_rollbacks()
        pid = os.getpid()
        try:
            value = result.task.call(*context, *args, **kwargs)
        except SystemExit as error:
            if os.getpid() != pid or not exits.is_return(error):  # A forked child must exit.
                raise
            value = None
        return compat.normalize_json(production_values.check_return_value(result.task, value))

    def _finish(self, status: TaskResultStatus) -> None:
        self._update(status=status, finished_at=timezone.now())
        compat.task_finished.send(type(self.backend), task_result=self.result)

    def _update(self, **fields: Any) -> None:
        for name, value in fields.items():
            object.__setattr__(self.result, name, value)  # The result is frozen.


def find_result(result_id: str) -> TaskResult[..., Any] | None:
    """Return a copy of a call's current result."""
    return copy.deepcopy(_results.get(result_id) or _find_uncommitted(result_id))


def _keep(result: TaskResult[..., Any]) -> None:
    with _results_lock:
        _results[result.id] = result
        if len(_results) > MAX_RESULTS:
            del _results[next(iter(_results))]


def _find_uncommitted(result_id: str) -> TaskResult[..., Any] | None:
    """Search this thread's commit hooks, which a rollback discards together with their results."""
    for connection in connections.all(initialized_only=True):
        for _savepoints, hook, _robust in connection.run_on_commit:
            call = getattr(hook, "__self__", None)
            if isinstance(call, ImmediateCall) and call.result.id == result_id:
                return call.result if call.keeps_result else None
    return None


@receiver(setting_changed)
def _clear_results(setting: str, **_: object) -> None:
    if setting == "TASKS":
        with _results_lock:
            _results.clear()
