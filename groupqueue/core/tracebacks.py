"""Remove the worker's frames from the text of a traceback."""

from __future__ import annotations

import re
from itertools import dropwhile

# A frame and its source lines. In an exception group, each line has a margin such as "  | ".
# In a note, the console indents it.
_FRAME = re.compile(
    r'^(?P<margin>(?: +\| |  )?)  File "(?P<path>[^"\n]*)", line \d+, in (?P<function>.*)\n'
    r"(?:(?P=margin)    .*\n)*",
    re.MULTILINE,
)
_STACK = re.compile(f"(?:{_FRAME.pattern})+", re.MULTILINE)
# The worker may be installed elsewhere than this process, so only the ends of paths are compared.
_WORKER_PATH = re.compile(
    r"/groupqueue/(?:common|database|handlers|integrations|outbox|registry|tasks|testing|worker)/"
    r"|/groupqueue/middleware\.py|/django[/_]tasks/|/asgiref/|/asyncio/|/contextlib\.py"
    r"|/concurrent/futures/"
)
_LIBRARY_PATH = re.compile(r"/groupqueue/(?:conf|core|publishing|queues|transport)/")
_EXECUTOR_PATH = "/groupqueue/worker/execution/executor.py"


def trim_traceback(traceback: str, name: str) -> str:
    """Make a traceback start at the task or handler `name`, unless the worker raised the error."""
    function = name.rpartition(".")[2]
    return _STACK.sub(lambda stack: _trim_stack(stack.group(), function), traceback)


def _trim_stack(stack: str, function: str) -> str:
    frames = list(_FRAME.finditer(stack))
    # The stack of a timeout also has the frames that started the process or the thread.
    in_call = list(dropwhile(lambda frame: not _get_path(frame).endswith(_EXECUTOR_PATH), frames))
    frames = list(dropwhile(_is_worker_frame, in_call or frames))
    if not frames or _LIBRARY_PATH.search(_get_path(frames[0])):  # The error is groupqueue's.
        return stack
    if frames[0].start() == 0:  # For example, the stack of an exception that the task caught.
        return stack
    # The project's middleware and decorators come before the task.
    own = (item for item in frames if item["function"] == function and not _is_worker_frame(item))
    return stack[next(own, frames[0]).start() :]


def _is_worker_frame(frame: re.Match[str]) -> bool:
    return bool(_WORKER_PATH.search(_get_path(frame)))


def _get_path(frame: re.Match[str]) -> str:
    # The worker may have run on Windows, even if this process doesn't.
    return frame["path"].replace("\\", "/")
