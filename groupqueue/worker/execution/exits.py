"""Tell `sys.exit(0)` at the end of a handler's work from an exit that interrupted the work.

Management commands often end with `sys.exit(0)`, and must not be repeated. But signal handlers use
the same call to stop a program halfway, and such work must not count as done. Nor must work that
`atomic()` has rolled back because of the exit.
"""

from __future__ import annotations

import functools
import inspect
import signal
from itertools import pairwise
from traceback import walk_tb
from types import FrameType
from typing import Any

from django.db.transaction import Atomic

from groupqueue.core.exception_chains import get_traceback, walk
from groupqueue.exceptions import HandlerTimeout, TaskCancelled
from groupqueue.worker import os_signals

_ROLLED_BACK = "_groupqueue_rolled_back"


@functools.cache
def watch_rollbacks() -> None:
    """Mark each exit that leaves an `atomic()` block. Django keeps no record of a rollback.

    A process must call this before it runs the code whose exits it passes to `is_return`.
    """
    original = Atomic.__exit__

    @functools.wraps(original)
    def exit_block(self: Atomic, exc_type: Any, exc_value: Any, traceback: Any) -> None:
        if exc_type is SystemExit and exc_value is not None:
            setattr(exc_value, _ROLLED_BACK, True)
        return original(self, exc_type, exc_value, traceback)

    Atomic.__exit__ = exit_block  # type: ignore[assignment, method-assign, unused-ignore]


def is_return(error: SystemExit) -> bool:
    """Return whether an exit reports success, and has neither interrupted nor undone work."""
    if type(error) is not SystemExit or error.code not in (None, 0):
        return False
    # The project's signal handler may only have set a flag, which leaves no trace in the exception.
    if os_signals.has_replaced_handlers():
        return False
    return not any(map(_is_interruption, walk(error, with_context=True)))


def _is_interruption(error: BaseException) -> bool:
    if not isinstance(error, Exception | SystemExit):  # Such as KeyboardInterrupt.
        return True
    if isinstance(error, HandlerTimeout | TaskCancelled) or _ROLLED_BACK in vars(error):
        return True
    frames = [frame for frame, _line in walk_tb(get_traceback(error))]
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
