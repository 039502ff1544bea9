"""Tell `sys.exit(0)` at the end of a handler's work from an exit that interrupted the work.

Management commands often end with `sys.exit(0)`, and must not be repeated. But signal handlers use
the same call to stop a program halfway, and such work must not count as done. Nor must work that
`atomic()` has rolled back because of the exit.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import signal
import traceback
from itertools import pairwise
from types import FrameType

from django.db.transaction import Atomic

from groupqueue.core.exception_chains import get_traceback, walk
from groupqueue.exceptions import HandlerTimeout, TaskCancelled
from groupqueue.worker import os_signals


def is_return(error: SystemExit) -> bool:
    """Return whether an exit reports success, and has neither interrupted nor undone work."""
    if type(error) is not SystemExit or error.code not in (None, 0):
        return False
    # The project's signal handler may only have set a flag, which leaves no trace in the exception.
    if os_signals.has_replaced_handlers():
        return False
    if any(_is_in_atomic(frame, line) for frame, line in traceback.walk_tb(error.__traceback__)):
        return False
    return not any(map(_is_interruption, walk(error, with_context=True)))


def _is_in_atomic(frame: FrameType, line: int) -> bool:
    """Return whether a line is inside `atomic()`. Django keeps no record of a rollback."""
    if issubclass(type(frame.f_locals.get("self")), Atomic):  # The wrapper of `@atomic`.
        return True
    if "atomic" not in frame.f_code.co_names:
        return False
    source = "".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals))
    try:
        blocks = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.With)]
    except SyntaxError:  # The file has changed since it was imported.
        return True
    for block in blocks:
        is_inside = block.lineno <= line <= (block.end_lineno or line)
        if is_inside and any("atomic(" in ast.unparse(item) for item in block.items):
            return True
    return not source  # Without the source, a rollback can't be ruled out.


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
