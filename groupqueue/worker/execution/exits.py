"""Tell `sys.exit(0)` at the end of a handler's work from an exit that interrupted the work.

Management commands often end with `sys.exit(0)`, and must not be repeated. But signal handlers use
the same call to stop a program halfway, and such work must not count as done.
"""

from __future__ import annotations

import inspect
import signal
import traceback
from itertools import pairwise
from types import FrameType

from groupqueue.core.exception_chains import get_traceback, walk
from groupqueue.exceptions import HandlerTimeout, TaskCancelled
from groupqueue.worker import os_signals


def is_return(error: SystemExit) -> bool:
    """Return whether an exit reports success, and no signal or timeout can have caused it."""
    if type(error) is not SystemExit or error.code not in (None, 0):
        return False
    # The project's signal handler may only have set a flag, which leaves no trace in the exception.
    if os_signals.has_replaced_handlers():
        return False
    return not any(map(_is_interruption, walk(error, with_context=True)))


def _is_interruption(error: BaseException) -> bool:
    if not isinstance(error, Exception | SystemExit):  # Such as KeyboardInterrupt.
        return True
    if isinstance(error, HandlerTimeout | TaskCancelled):
        return True
    frames = [frame for frame, _line in traceback.walk_tb(get_traceback(error))]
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
