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
# They include the file, because a project's folder may have the name of one of these packages.
_WORKER_PATH = re.compile(
    r"/groupqueue/(?:common|database|handlers|integrations|outbox|registry|tasks|testing|worker)/"
    r"|/groupqueue/middleware\.py$"
)
_LIBRARY_PATH = re.compile(r"/groupqueue/(?:conf|core|publishing|queues|transport)/")
_FRAMEWORK_PATH = re.compile(r"/django[/_]tasks/base\.py$")
_RUNTIME_PATH = re.compile(r"/(?:asgiref|asyncio|concurrent/futures)/\w+\.py$|/contextlib\.py$")
_IMPORT_PATH = re.compile(r"^<frozen importlib|/importlib/__init__\.py$")
_EXECUTOR_PATH = "/groupqueue/worker/execution/executor.py"
_DECORATORS_PATH = "/groupqueue/tasks/decorators.py"


def trim_traceback(traceback: str, name: str) -> str:
    """Make a traceback start at the task or handler `name`, unless the worker raised the error."""
    return _STACK.sub(lambda stack: _trim_stack(stack.group(), name), traceback)


def trim_import_traceback(traceback: str) -> str:
    """Make the traceback of a failed import start at the module, without importlib's frames."""
    return _STACK.sub(lambda stack: _trim_import_stack(stack.group()), traceback)


def _trim_stack(stack: str, name: str) -> str:
    frames = list(_FRAME.finditer(stack))
    # The stack of a timeout also has the frames that started the process or the thread.
    in_call = list(dropwhile(lambda frame: not _get_path(frame).endswith(_EXECUTOR_PATH), frames))
    # A project may itself be in a folder called "groupqueue", and have an app called "core".
    directory = _get_path(in_call[0]).removesuffix(_EXECUTOR_PATH) if in_call else None
    frames = in_call or frames
    inner = list(dropwhile(lambda frame: _is_worker_frame(frame, directory), frames))
    if not inner or _is_groupqueue(inner[0], _LIBRARY_PATH, directory):
        return stack  # The error is groupqueue's.
    outer = frames[: -len(inner)]
    # A task's decorators come before it. A handler's name is a topic, which locates no function.
    if any(_FRAMEWORK_PATH.search(_get_path(frame)) for frame in outer):
        inner = [frame for frame in inner if _is_task_frame(frame, name)] or inner
    return stack[inner[0].start() :]


def _trim_import_stack(stack: str) -> str:
    frames = list(dropwhile(lambda frame: not _is_import_frame(frame), _FRAME.finditer(stack)))
    if not frames:
        return stack
    # If @task has refused a declaration on purpose, its frames add nothing to its message.
    declaration = list(dropwhile(lambda frame: _DECORATORS_PATH not in _get_path(frame), frames))
    is_refusal = declaration and "\n    raise " in declaration[-1].group()
    if is_refusal and not any(map(_is_import_frame, declaration)):
        del frames[-len(declaration) :]
        if _RUNTIME_PATH.search(_get_path(frames[-1])):
            del frames[-1]
    return "".join(frame.group() for frame in frames if not _is_import_frame(frame))


def _is_task_frame(frame: re.Match[str], task_path: str) -> bool:
    module, _, function = task_path.rpartition(".")
    path = _get_path(frame).removesuffix(".py").removesuffix("/__init__")
    return frame["function"] == function and path.endswith("/" + module.replace(".", "/"))


def _is_worker_frame(frame: re.Match[str], directory: str | None) -> bool:
    path = _get_path(frame)
    if _FRAMEWORK_PATH.search(path) or _RUNTIME_PATH.search(path):
        return True
    return _is_groupqueue(frame, _WORKER_PATH, directory)


def _is_groupqueue(frame: re.Match[str], pattern: re.Pattern[str], directory: str | None) -> bool:
    """Match a frame's path. `directory` contains the worker's groupqueue, if that is known."""
    path = _get_path(frame)
    if directory is None:
        return bool(pattern.search(path))
    return path.startswith(directory) and bool(pattern.match(path, len(directory)))


def _is_import_frame(frame: re.Match[str]) -> bool:
    return bool(_IMPORT_PATH.search(_get_path(frame)))


def _get_path(frame: re.Match[str]) -> str:
    # The worker may have run on Windows, even if this process doesn't.
    return frame["path"].replace("\\", "/")
