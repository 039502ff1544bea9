"""Connect to the signals and exceptions of both Django and the django-tasks backport.

Packages such as Wagtail still use the backport on Django 6.0+. The backport is ignored until it has
been imported.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from importlib.util import find_spec
from typing import Any

from django.dispatch import Signal
from django.utils.log import RequireDebugTrue

from groupqueue import conf, signals
from groupqueue.tasks import compat

_PACKAGE = compat.Task.__module__.removesuffix(".base")
"""The framework that groupqueue uses: `django.tasks` or `django_tasks`."""
_HAS_DJANGO_AND_BACKPORT = _PACKAGE != "django_tasks" and find_spec("django_tasks") is not None
_framework_log = logging.getLogger(_PACKAGE)
_SIGNAL_NAMES = {
    compat.task_enqueued: "task_enqueued",
    compat.task_started: "task_started",
    compat.task_finished: "task_finished",
}
_EXCEPTION_NAMES: dict[str, type[Exception]] = {
    "InvalidTask": compat.InvalidTask,
    "InvalidTaskError": compat.InvalidTask,  # django-tasks 0.12
    "TaskResultDoesNotExist": compat.TaskResultDoesNotExist,
    "TaskResultMismatch": compat.TaskResultMismatch,
}
"""The framework's exceptions, by their names in the backport."""
_expected_error: ContextVar[BaseException | None] = ContextVar("expected_error", default=None)


def has_custom_receivers(signal: Signal) -> bool:
    """Return whether a signal has receivers other than either framework's logging receivers."""
    for entry in signal.receivers:  # This runs for every task, so avoid a generator.
        receiver_id, _sender_id = entry[0]  # Django stores (lookup key, receiver, …).
        if receiver_id not in _BUILTIN_RECEIVERS:
            return True
    return _HAS_DJANGO_AND_BACKPORT and _has_backport_receivers(_SIGNAL_NAMES[signal])


def is_logged(level: int = logging.INFO) -> bool:
    """Return whether the Tasks framework's records at this level would reach a log handler."""
    if not _framework_log.isEnabledFor(level):
        return False
    logger: logging.Logger | None = _framework_log
    while logger:
        for handler in logger.handlers:
            if handler.level > level:
                continue
            # Django enables INFO by default, but its console handler requires DEBUG.
            requires_debug = RequireDebugTrue in map(type, handler.filters)
            if not requires_debug or conf.is_debug():
                return True
        logger = logger.parent if logger.propagate else None
    return False


@contextlib.contextmanager
def log_as_expected(error: BaseException) -> Iterator[None]:
    """Make the framework's receiver of `task_finished` log this error at INFO instead of ERROR."""
    token = _expected_error.set(error)
    try:
        yield
    finally:
        _expected_error.reset(token)


def _lower_expected_error(record: logging.LogRecord) -> bool:
    """A filter for the frameworks' loggers, whose records have the error in `exc_info`."""
    error = _expected_error.get()
    if error is None or not record.exc_info or record.exc_info[1] is not error:
        return True
    record.levelno = logging.INFO
    record.levelname = logging.getLevelName(logging.INFO)
    record.exc_info = None
    record.exc_text = None  # A worker's own filter may have formatted the traceback already.
    return logging.getLogger(record.name).isEnabledFor(logging.INFO)


@contextlib.contextmanager
def shared_exceptions() -> Iterator[None]:
    """Make Django's task exceptions catchable as the django-tasks backport's exceptions too."""
    try:
        yield
    except tuple(_EXCEPTION_NAMES.values()) as error:
        backport_class = _get_backport_class(error)
        if backport_class is None or isinstance(error, backport_class):
            raise
        raise _copy_error(error, backport_class) from error.__cause__


def _get_backport_class(error: Exception) -> type[Exception] | None:
    module = sys.modules.get("django_tasks.exceptions")
    for name, error_class in _EXCEPTION_NAMES.items():
        if isinstance(error, error_class) and hasattr(module, name):
            return getattr(module, name, None)
    return None


def _copy_error(error: Exception, extra_base: Any) -> Exception:
    """Return a copy of an error that is also an instance of another class."""
    own_class: Any = type(error)
    shared_class = _combine(own_class, extra_base)
    # Skip __init__(), whose parameters may differ from `args` in a subclass.
    copy: Exception = shared_class.__new__(shared_class)
    copy.args = error.args
    vars(copy).update(vars(error))
    return copy.with_traceback(error.__traceback__)


@functools.cache
def _combine(first: Any, second: Any) -> Any:
    """Create a subclass of two exception classes, which is named and pickled like the first."""
    namespace = {"__module__": first.__module__, "__reduce__": lambda self: (first, self.args)}
    return type(first.__name__, (first, second), namespace)


def _get_logger_id(package: str, name: str) -> int:
    """Return the id of the receiver with which a framework logs a signal."""
    module = sys.modules.get(f"{package}.signals")
    return id(getattr(module, f"log_{name}", None))


def _has_backport_receivers(name: str) -> bool:
    """Return whether the backport's signal of this name has receivers other than its logger."""
    signal = getattr(sys.modules.get("django_tasks.signals"), name, None)
    if signal is None:
        return False
    for entry in signal.receivers:
        receiver_id, _sender_id = entry[0]  # Django stores (lookup key, receiver, …).
        if receiver_id != _get_logger_id("django_tasks", name):
            return True
    return False


def _forward(signal: Signal, sender: object, **arguments: Any) -> None:
    """Repeat a signal that a groupqueue backend has sent as the backport's signal."""
    name = _SIGNAL_NAMES[signal]
    is_own_backend = getattr(sender, "supports_groups", False)
    if is_own_backend and _has_backport_receivers(name):
        backport_signal = getattr(sys.modules["django_tasks.signals"], name)
        signals.send(backport_signal, sender, **arguments)


# Not a set, because a receiver's id is its dispatch_uid, which may be unhashable.
_BUILTIN_RECEIVERS = [_get_logger_id(_PACKAGE, name) for name in _SIGNAL_NAMES.values()]
_BUILTIN_RECEIVERS.append(id(_forward))
_framework_log.addFilter(_lower_expected_error)
if _HAS_DJANGO_AND_BACKPORT:
    logging.getLogger("django_tasks").addFilter(_lower_expected_error)
    for _signal in _SIGNAL_NAMES:
        _signal.connect(_forward)
