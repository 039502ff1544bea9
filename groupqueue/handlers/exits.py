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
import signal
import sys
from collections import deque
from itertools import pairwise
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import Any, NamedTuple

from django.db import IntegrityError
from django.db.transaction import Atomic

from groupqueue.common import os_signals
from groupqueue.core.exception_chains import get_traceback, walk
from groupqueue.exceptions import HandlerTimeout, TaskCancelled

_ROLLED_BACK = "_groupqueue_rolled_back"


class _Rollback(NamedTuple):
    error: BaseException
    stack: set[FrameType]


_click_rollbacks: deque[_Rollback] = deque(maxlen=100)
"""Each time that click's `Exit` has left `atomic()`, until it is matched with its exit.

click calls `sys.exit()` after it has finished handling `Exit`, so only frames connect the two.
"""


def watch_rollbacks() -> None:
    """Mark each exception that leaves an `atomic()` block. Django keeps no record of a rollback.

    Call this before running the code whose exits are passed to `is_return`.
    """
    _wrap_atomic_exit()
    # An eager task may be enqueued in an `except` block, whose rollback isn't the task's.
    if (handled := sys.exception()) is not None:
        for error in walk(handled, with_context=True):
            vars(error).pop(_ROLLED_BACK, None)


def is_return(error: SystemExit) -> bool:
    """Return whether an exit reports success, and has neither interrupted nor undone work."""
    if type(error) is not SystemExit or error.code not in (None, 0):
        return False
    _mark_if_click_rolled_back(error)
    # The project's signal handler may only have set a flag, which leaves no trace in the exception.
    if os_signals.has_replaced_handlers():
        return False
    return not any(map(_is_interruption, walk(error, with_context=True)))


@functools.cache
def _wrap_atomic_exit() -> None:
    original = Atomic.__exit__

    @functools.wraps(original)
    def exit_block(self: Atomic, exc_type: Any, exc_value: Any, traceback: Any) -> None:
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

    Atomic.__exit__ = exit_block  # type: ignore[assignment, method-assign, unused-ignore]


def _is_click_exit(error: Any) -> bool:
    """Return whether an exception asks click, or a library modelled on it, to exit with 0."""
    try:
        return bool(error.exit_code == 0)
    except Exception:  # No error may prevent the rollback.
        return False


def _mark_if_click_rolled_back(error: SystemExit) -> None:
    frames = set(_get_frames(error))
    for rollback in list(_click_rollbacks):  # Other threads change the original.
        # If the rollback was in another thread, only its traceback leads back to this one.
        if not frames.isdisjoint([*rollback.stack, *_get_frames(rollback.error)]):
            vars(error)[_ROLLED_BACK] = True
            with contextlib.suppress(ValueError, IndexError):  # It is only removed to free memory.
                _click_rollbacks.remove(rollback)


def _get_frames(error: BaseException) -> list[FrameType]:
    return [frame for frame, _line in walk_tb(get_traceback(error))]


def _is_interruption(error: BaseException) -> bool:
    if not isinstance(error, Exception | SystemExit):  # Such as KeyboardInterrupt.
        return True
    if isinstance(error, HandlerTimeout | TaskCancelled) or _ROLLED_BACK in vars(error):
        return True
    frames = _get_frames(error)
    return any(_may_handle_signal(frame, caller) for caller, frame in pairwise(frames))


def _may_handle_signal(frame: FrameType, caller: FrameType) -> bool:
    """Return whether Python may have called a frame's function as a signal handler."""
    for signum in signal.valid_signals():
        if getattr(signal.getsignal(signum), "__code__", None) is frame.f_code:
            return True
    # The handler may be wrapped, or no longer installed. It received the frame that it interrupted.
    names, varargs_name, _keywords_name, variables = inspect.getargvalues(frame)
    if varargs_name:
        names.append(varargs_name)
    for name in names:
        if name not in variables:  # As after `del signum, frame`.
            return True
        value = variables[name]
        arguments = value if type(value) is tuple else (value,)
        if any(argument is caller for argument in arguments):
            return True
    return False
