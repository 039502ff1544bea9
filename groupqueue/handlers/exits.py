"""Tell `sys.exit(0)` at the end of a handler's work from an exit that interrupted the work.

Management commands often end with `sys.exit(0)`, and must not be repeated. But signal handlers use
the same call to stop a program halfway, and such work must not count as done. Nor must work that
`atomic()` has rolled back because of the exit. That includes an exit that starts as an ordinary
exception: click's `ctx.exit()` only becomes `sys.exit(0)` once it has left the command.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import threading
from collections import deque
from itertools import pairwise
from traceback import walk_stack
from types import CodeType, FrameType
from typing import Any, NamedTuple

from django.db import IntegrityError
from django.db.transaction import Atomic

from groupqueue.common import fork_safety, os_signals
from groupqueue.core.exception_chains import get_frames, walk
from groupqueue.exceptions import HandlerTimeout, TaskCancelled

_ROLLED_BACK = "_groupqueue_rolled_back"


class _Rollback(NamedTuple):
    error: BaseException
    stack: set[FrameType]


_click_rollbacks: deque[_Rollback] = deque(maxlen=100)
"""Each time that click's `Exit` has left `atomic()`, until it is matched with its exit.

click calls `sys.exit()` after it has finished handling `Exit`, so only frames connect the two.
"""


class RollbackWatcher:
    """Within the block, marks each exception that leaves `atomic()`, for `is_return`.

    This wraps `Atomic.__exit__`, because a rollback sends no signal, runs no hook, and bypasses the
    execute wrappers. The last block of any thread to end restores Django's method.
    """

    _lock = threading.Lock()
    _count = 0
    _original: Any = None
    _wrapper: Any = None

    def __enter__(self) -> None:
        # An eager task may be enqueued in an `except` block, whose rollback isn't the task's.
        for error in _get_handled_errors():
            vars(error).pop(_ROLLED_BACK, None)
        cls = RollbackWatcher
        with cls._lock:
            if cls._count == 0:
                cls._original = Atomic.__exit__
                cls._wrapper = _wrap_atomic_exit(cls._original)
                _set_atomic_exit(cls._wrapper)
            cls._count += 1

    def __exit__(self, *_: object) -> None:
        cls = RollbackWatcher
        with cls._lock:
            cls._count -= 1
            # If another library has wrapped the method meanwhile, its patch must stay.
            if cls._count == 0 and Atomic.__exit__ is cls._wrapper:
                _set_atomic_exit(cls._original)


class CallerSignals:
    """Recognises the exceptions that OS signals raise in a call that runs in its caller's thread.

    Create this before the call. Such an exception is meant to stop the caller, and must reach it.
    """

    def __init__(self) -> None:
        self._handlers = _get_signal_handlers()
        self._earlier = _get_handled_errors()

    def has_raised(self, error: BaseException) -> bool:
        """Return whether a signal is the cause of an exception."""
        is_exit = issubclass(type(error), SystemExit)
        # The call may have a handler of its own, as for a timeout. Only its exit stops the caller.
        handlers = self._handlers | _get_signal_handlers() if is_exit else self._handlers
        for related in walk(error, with_context=True):
            if any(related is earlier for earlier in self._earlier):
                continue
            if is_exit and issubclass(type(related), KeyboardInterrupt):
                return True
            for caller, frame in pairwise(get_frames(related)):
                is_installed = frame.f_code in handlers
                # A handler receives the interrupted frame, unlike an ordinary call of its code.
                if _has_argument(frame, caller) and (is_installed or is_exit):
                    return True
                if is_installed and _has_deleted_argument(frame):
                    return True
        return False


def is_return(error: SystemExit) -> bool:
    """Return whether an exit reports success, and has neither interrupted nor undone work."""
    if type(error) is not SystemExit or error.code not in (None, 0):
        return False
    _mark_if_click_rolled_back(error)
    # The project's signal handler may only have set a flag, which leaves no trace in the exception.
    if os_signals.has_replaced_handlers():
        return False
    return not any(map(_is_interruption, walk(error, with_context=True)))


def _get_handled_errors() -> list[BaseException]:
    handled = sys.exception()
    return [] if handled is None else list(walk(handled, with_context=True))


def _set_atomic_exit(method: Any) -> None:
    Atomic.__exit__ = method  # type: ignore[method-assign]


def _wrap_atomic_exit(original: Any) -> Any:
    @functools.wraps(original)
    def exit_block(self: Atomic, exc_type: Any, exc_value: Any, traceback: Any) -> Any:
        # Code that exits with 0 after an IntegrityError has found that its work is already done.
        if exc_value is not None and not issubclass(type(exc_value), IntegrityError):
            # Mark the context too. If the exit is raised again in another thread's `except` block,
            # as by sync_to_async(), that block's exception is all that remains of its chain.
            for error in walk(exc_value, with_context=True):
                vars(error)[_ROLLED_BACK] = True
            if _is_click_exit(exc_value):
                stack = {frame for frame, _line in walk_stack(inspect.currentframe())}
                _click_rollbacks.append(_Rollback(exc_value, stack))
        return original(self, exc_type, exc_value, traceback)

    return exit_block


def _is_click_exit(error: Any) -> bool:
    """Return whether an exception asks click, or a library modelled on it, to exit with 0."""
    try:
        return bool(error.exit_code == 0)
    except Exception:  # No error may prevent the rollback.
        return False


def _mark_if_click_rolled_back(error: SystemExit) -> None:
    frames = set(get_frames(error))
    for rollback in list(_click_rollbacks):  # Other threads change the original.
        # If the rollback was in another thread, only its traceback leads back to this one.
        if not frames.isdisjoint([*rollback.stack, *get_frames(rollback.error)]):
            vars(error)[_ROLLED_BACK] = True
            with contextlib.suppress(ValueError, IndexError):  # It is only removed to free memory.
                _click_rollbacks.remove(rollback)


def _is_interruption(error: BaseException) -> bool:
    if not isinstance(error, Exception | SystemExit):  # Such as KeyboardInterrupt.
        return True
    if isinstance(error, HandlerTimeout | TaskCancelled) or _ROLLED_BACK in vars(error):
        return True
    frames = get_frames(error)
    return any(_may_handle_signal(frame, caller) for caller, frame in pairwise(frames))


def _may_handle_signal(frame: FrameType, caller: FrameType) -> bool:
    """Return whether Python may have called a frame's function as a signal handler."""
    return (
        frame.f_code in _get_signal_handlers()
        # The handler may be wrapped, or no longer installed. It received the interrupted frame.
        or _has_argument(frame, caller)
        or _has_deleted_argument(frame)
    )


def _get_signal_handlers() -> set[CodeType]:
    """Return the code of each installed signal handler that is written in Python."""
    codes = set()
    for handler in os_signals.get_handlers():
        function = handler.func if isinstance(handler, functools.partial) else handler
        if not inspect.isroutine(function):
            function = type(function).__call__
        if isinstance(code := getattr(function, "__code__", None), CodeType):
            codes.add(code)
    return codes


def _has_argument(frame: FrameType, argument: object) -> bool:
    for name in _get_parameters(frame):
        value = frame.f_locals.get(name)
        items = value if type(value) is tuple else (value,)
        if any(item is argument for item in items):
            return True
    return False


def _has_deleted_argument(frame: FrameType) -> bool:
    """Return whether a function has forgotten an argument, as with `del signum, frame`."""
    return any(name not in frame.f_locals for name in _get_parameters(frame))


def _get_parameters(frame: FrameType) -> list[str]:
    names, varargs_name, _keywords_name = inspect.getargs(frame.f_code)
    return [*names, varargs_name] if varargs_name else names


@fork_safety.after_fork
def _reset_lock() -> None:
    RollbackWatcher._lock = threading.Lock()
