"""Find the frame of the project's own code that an error came from.

The project's code is everything apart from the standard library, groupqueue and the installed
packages. A project can be installed too, so the distribution that has the handler also counts.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable
from functools import lru_cache, partial
from pathlib import Path
from traceback import walk_tb
from types import FrameType
from typing import TYPE_CHECKING, Any

from groupqueue.core.display_names import split_label
from groupqueue.core.exception_chains import get_members, get_traceback, walk

if TYPE_CHECKING:
    from groupqueue.handlers import Handler

_GROUPQUEUE = str(Path(__file__).parents[2]) + os.sep
_STANDARD_LIBRARY = str(Path(contextlib.__file__).parent) + os.sep
_INSTALLED_PATH = re.compile(r"(?P<directory>.*[/\\](?:site|dist)-packages)[/\\](?P<package>\w+)")
# In a distribution's RECORD, a source file's path starts with its top-level package or module.
_RECORDED_PACKAGE = re.compile(r"^(\w+)(?:/[^,\n]*)?\.py,", re.MULTILINE)


def find_project_frame(error: BaseException, handler: Handler[Any] | None = None) -> str:
    """Return the project's innermost frame, as a line of a traceback, or "" if there is none."""
    is_project_file = get_file_test(handler)
    # If a library's decorator wraps the handler's errors, only the cause has the project's frames.
    for related in walk(error, with_context=True):
        for frame, line in reversed(_list_frames(related)):
            code = frame.f_code
            if is_project_file(code.co_filename):
                return f'  File "{code.co_filename}", line {line}, in {code.co_name}'
    return ""


def get_file_test(handler: Handler[Any] | None = None) -> Callable[[str], bool]:
    """Return a function that tells whether a source file belongs to the project."""
    return partial(_is_project_file, handler_package=_get_package(handler) if handler else "")


def has_project_frame(error: BaseException, handler: Handler[Any]) -> bool:
    """Return whether an error itself, rather than its cause, has passed through the project."""
    is_project_file = get_file_test(handler)
    return any(is_project_file(frame.f_code.co_filename) for frame, _line in _list_frames(error))


def _list_frames(error: BaseException) -> list[tuple[FrameType, int]]:
    frames = list(walk_tb(get_traceback(error)))
    while members := get_members(error):  # A group's traceback ends with that of its last member.
        error = members[-1]
        frames += walk_tb(get_traceback(error))
    return frames


def _get_package(handler: Handler[Any]) -> str:
    topic, name = split_label(handler.label)
    is_task = name != topic
    dotted_path = name if is_task else getattr(handler.function, "__module__", None) or ""
    return dotted_path.partition(".")[0]


def _is_project_file(path: str, handler_package: str) -> bool:
    if path.startswith(("<", _GROUPQUEUE)):  # Frozen and generated code has names like "<string>".
        return False
    if installed := _INSTALLED_PATH.match(path):
        return installed["package"] in _list_packages(installed["directory"], handler_package)
    # Compiled extensions report frames too, in files such as "parsers.pyx".
    return path.endswith(".py") and not path.startswith(_STANDARD_LIBRARY)


@lru_cache(maxsize=256)
def _list_packages(directory: str, package: str) -> frozenset[str]:
    """Return a top-level package, and those that were installed with it in a directory."""
    packages = {package}
    with contextlib.suppress(OSError):
        if Path(directory, package).is_dir() or Path(directory, f"{package}.py").is_file():
            for record in Path(directory).glob("*.dist-info/RECORD"):
                recorded = _RECORDED_PACKAGE.findall(record.read_text("utf-8", "replace"))
                if package in recorded:
                    packages.update(recorded)
    return frozenset(packages)
