"""Run calls in this process, for ImmediateBackend and `apply()`. With EAGER, keep their results.

Django's backend has no hooks for a call's arguments, its return value or its exception.
"""

from __future__ import annotations

import copy
import logging
import os
import threading
import traceback
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, ParamSpec, TypeVar

from django.core.signals import setting_changed
from django.db import connections, transaction
from django.dispatch import receiver
from django.utils import timezone

from groupqueue import conf, exceptions
from groupqueue.common.signatures import is_decorated
from groupqueue.core.delivery import current_delivery
from groupqueue.core.exception_chains import get_exc_info, unmask
from groupqueue.core.identifiers import new_id
from groupqueue.core.task_errors import StoredError, get_error_message, serialize_error
from groupqueue.database.savepoints import Savepoints
from groupqueue.handlers import exits
from groupqueue.handlers.argument_types import Arguments
from groupqueue.registry.step_warnings import claim_ignored_warning, warn_about_ignored_exceptions
from groupqueue.tasks import compat, production_values
from groupqueue.tasks.arguments import encode_arguments
from groupqueue.tasks.backport_interop import log_as_expected
from groupqueue.tasks.compat import Task, TaskContext, TaskResult, TaskResultStatus
from groupqueue.tasks.enqueue_warnings import (
    warn_about_literals,
    warn_about_signature,
    warn_about_wrappers,
)
from groupqueue.tasks.lazy_values import LAZY_TYPES, check_has_run
from groupqueue.tasks.options import get_once_database, get_options, parse_handler_options
from groupqueue.tasks.routing import resolve_group, resolve_queue
from groupqueue.tasks.stored_results import (
    new_result,
    to_task_error,
)

P = ParamSpec("P")
R = TypeVar("R")

log = logging.getLogger("groupqueue")

MAX_RESULTS = 1000
APPLY_WORKER_ID = "apply"

_results: dict[str, TaskResult[..., Any]] = {}
"""The latest results by id, oldest first. Not on the backend, since each thread has its own."""
_results_lock = threading.Lock()


class _LocalCall(ABC):
    """A call that runs in this thread."""

    def __init__(self, backend: Any, result: TaskResult[..., Any], arguments: Arguments) -> None:
        self.backend = backend
        self.result = result
        self._types = arguments.types
        self._pid: int
        self._signals: exits.CallerSignals

    def attempt(self, worker_id: str, *, raise_errors: bool) -> None:
        """Run the task, update its result, and send `task_started` and `task_finished`."""
        self._pid = os.getpid()
        self._signals = exits.CallerSignals()
        now = timezone.now()
        self._update(status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now)
        self.result.worker_ids.append(worker_id)
        compat.task_started.send(type(self.backend), task_result=self.result)
        savepoints = Savepoints()
        created: set[str] = set()
        token = exceptions._created.set(created)  # A calling task hasn't created these.
        try:
            with savepoints, exits.RollbackWatcher():
                value = self._get_return_value()
                savepoints.release()
        except BaseException as error:
            # If its transaction is lost, the caller must not continue as if it could commit.
            if self._concerns_caller(error) or not savepoints.is_intact():
                raise
            self.result.errors.append(to_task_error(self._serialize_error(error)))
            if self._is_expected(unmask(error)):
                with log_as_expected(error):
                    self._finish(TaskResultStatus.FAILED)
                return
            self._finish(TaskResultStatus.FAILED)  # Receivers can read sys.exception().
            if raise_errors:
                raise
        else:
            if created and claim_ignored_warning(self.result.task.module_path):
                warn_about_ignored_exceptions(self.result.task.module_path, created)
            self._update(_return_value=value)
            self._finish(TaskResultStatus.SUCCESSFUL)
        finally:
            exceptions._created.reset(token)

    @abstractmethod
    def _get_return_value(self) -> Any:
        """Call the task, and return the value for its result."""

    @abstractmethod
    def _serialize_error(self, error: BaseException) -> StoredError:
        """Describe the exception that is being handled."""

    @abstractmethod
    def _is_interruption(self, error: BaseException) -> bool:
        """Return whether an exception's class shows that it is no result of the task."""

    def _concerns_caller(self, error: BaseException) -> bool:
        is_forked_child = os.getpid() != self._pid  # It must exit.
        return is_forked_child or self._is_interruption(error) or self._signals.has_raised(error)

    def _is_expected(self, error: BaseException) -> bool:
        task = self.result.task
        on_error = get_options(task, task.backend).get("on_error")
        options = parse_handler_options(task.module_path, {"on_error": on_error})
        return options.is_expected(error)

    def _call_function(self) -> Any:
        result = self.result
        args, kwargs = Arguments(result.args, result.kwargs, self._types).restore()
        context = [TaskContext(task_result=result)] if result.task.takes_context else []
        try:
            return result.task.call(*context, *args, **kwargs)
        except SystemExit as error:
            if os.getpid() != self._pid or not exits.is_return(error):  # A forked child must exit.
                raise
            return None

    def _finish(self, status: TaskResultStatus) -> None:
        self._update(status=status, finished_at=timezone.now())
        compat.task_finished.send(type(self.backend), task_result=self.result)

    def _update(self, **fields: Any) -> None:
        for name, value in fields.items():
            object.__setattr__(self.result, name, value)  # The result is frozen.


class ImmediateCall(_LocalCall):
    """A call of ImmediateBackend, which behaves like Django's unless its options say otherwise."""

    def __init__(
        self,
        backend: Any,
        result: TaskResult[..., Any],
        arguments: Arguments,
        *,
        keeps_result: bool,
    ) -> None:
        super().__init__(backend, result, arguments)
        self.keeps_result = keeps_result

    def run(self) -> None:
        """Run the task, update its result and send Django's signals."""
        self._update(enqueued_at=timezone.now())
        if self.keeps_result:
            _keep(self.result)
        compat.task_enqueued.send(type(self.backend), task_result=self.result)
        settings = conf.task_options(self.backend.alias)
        self.attempt(self.backend.worker_id, raise_errors=settings.eager and settings.raise_errors)

    def _get_return_value(self) -> Any:
        value = production_values.check_return_value(self.result.task, self._call_function())
        return compat.normalize_json(value)

    def _serialize_error(self, error: BaseException) -> StoredError:
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        return StoredError(path, traceback.format_exc(), message=get_error_message(error))

    def _is_interruption(self, error: BaseException) -> bool:
        return isinstance(error, KeyboardInterrupt)


class _AppliedCall(_LocalCall):
    """A call of `apply()`, which behaves like one attempt in a worker."""

    def run(self) -> None:
        """Run the task and update its result."""
        self._update(enqueued_at=timezone.now())
        self.attempt(APPLY_WORKER_ID, raise_errors=False)

    def _get_return_value(self) -> Any:
        task = self.result.task
        once = get_options(task, task.backend).get("once")
        # If a task has called `apply()`, this call must not report its progress or be cancelled.
        token = current_delivery.set(None)
        try:
            if once:
                value = self._call_in_transaction(get_once_database(once, task.backend))
            else:
                value = self._call_function()
        finally:
            current_delivery.reset(token)
        return production_values.get_worker_value(task, value)

    def _call_function(self) -> Any:
        value = super()._call_function()
        if issubclass(type(value), LAZY_TYPES):
            check_has_run(self.result.task, value)
        return value

    def _call_in_transaction(self, database: str) -> Any:
        """Call a `once` task. As in a worker, it has succeeded when it has committed."""
        committed = threading.Event()
        is_outermost = not connections[database].in_atomic_block
        try:
            with transaction.atomic(database):
                if is_outermost:  # Otherwise, the hooks run when the caller commits.
                    transaction.on_commit(committed.set, database)
                with Savepoints() as savepoints:  # atomic() would roll back without an error.
                    value = self._call_function()
                    savepoints.release()
        except BaseException as error:
            if not committed.is_set() or self._concerns_caller(error):
                raise
            log.error(
                "Ignoring an error raised after the task %s had committed",
                self.result.task.module_path,
                exc_info=get_exc_info(error),
                extra={"action": "failed_when_done"},
            )
        return value

    def _serialize_error(self, error: BaseException) -> StoredError:
        return serialize_error(unmask(error))

    def _is_interruption(self, error: BaseException) -> bool:
        return not isinstance(error, Exception | SystemExit)  # Such as a cancelled `aapply()`.


def apply_task(
    task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> TaskResult[Any, Any]:
    """Run a task for `GroupTask.apply()`."""
    task, arguments = resolve_call(task, args, kwargs)
    arguments = production_values.get_worker_arguments(task, arguments)
    result = new_result(task, arguments, new_id(), task.backend)
    _AppliedCall(task.get_backend(), result, arguments).run()
    return result


def resolve_call(
    task: Task[P, R], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[Task[P, R], Arguments]:
    """Return the task with its queue and group, and the validated arguments."""
    arguments = encode_arguments(task, args, kwargs)
    if arguments.types:  # As in production, a datetime has only its offset, for example.
        args, kwargs = arguments.restore()
    options = get_options(task, task.backend)
    task = resolve_queue(task, options)
    if is_decorated(task.func):
        warn_about_wrappers(task, options, args)
    task, _group = resolve_group(task, args, kwargs, options)
    warn_about_signature(task, args, kwargs)
    warn_about_literals(task, options)
    return task, arguments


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
