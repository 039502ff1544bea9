"""Detect the command line and directory that this program was started with.

Worker processes run the same command, so that any setup a project does before Django starts applies
to them.
"""

from __future__ import annotations

import os
import re
import sys
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

# The kinds of target that Python can run, named after the letter of their option.
_SCRIPT = ""
_MODULE = "m"
_CODE = "c"

# The interpreter's short options that take a value.
_OPTION_WITH_VALUE = re.compile("[cmWX]")
_OPENTELEMETRY_DIRECTORY = os.path.join("opentelemetry", "instrumentation", "auto_instrumentation")


@dataclass(frozen=True, slots=True)
class EntryPoint:
    """A parsed Python command line."""

    interpreter_options: Sequence[str]
    kind: str
    """The type of `target`: "m" for a module, or "" for a script path."""
    target: str
    arguments: Sequence[str]
    directory: str
    """The working directory at startup, which may since have changed."""

    def __str__(self) -> str:
        return f"python -{self.kind} {self.target}" if self.kind else self.target


def find_entry_point(command: str = "") -> EntryPoint | None:
    """Return the entry point if the management command, if given, appears on the command line.

    Return None if the command was called from code, because running that code again may have side
    effects.
    """
    if threading.current_thread() is not threading.main_thread():
        return None
    parsed = _parse_command_line(sys.orig_argv[1:])
    if parsed.kind == _CODE:
        return None
    if command and command not in parsed.arguments:
        return None
    if parsed.kind == _MODULE:
        directory = _starting_directory(None)
        target = parsed.target
    else:
        directory = _starting_directory(parsed.target)
        target = os.path.join(directory, parsed.target)
        if not os.path.exists(target):  # For example, a script read from standard input.
            return None
    return EntryPoint(parsed.interpreter_options, parsed.kind, target, parsed.arguments, directory)


def import_path() -> list[str]:
    """Return `sys.path` with relative entries resolved, for use in another process."""
    return [_resolve_path_entry(entry) if entry else "" for entry in sys.path]


def get_startup_environment() -> dict[str, str] | None:
    """Return the environment in which to start this program again, or None for the current one.

    Some versions of `opentelemetry-instrument` remove their `sitecustomize` module from PYTHONPATH
    once it has run, which would leave worker processes untraced.
    """
    module_file = getattr(sys.modules.get("sitecustomize"), "__file__", None)
    directory = os.path.dirname(module_file or "")
    if not directory.endswith(_OPENTELEMETRY_DIRECTORY):
        return None
    path = os.environ.get("PYTHONPATH", "")
    if directory in path.split(os.pathsep):
        return None
    restored_path = directory + os.pathsep + path if path else directory
    return {**os.environ, "PYTHONPATH": restored_path}


def _resolve_path_entry(entry: str) -> str:
    """Return the absolute path that Python cached when it first used a `sys.path` entry."""
    finder = sys.path_importer_cache.get(entry)
    return getattr(finder, "path", None) or os.path.abspath(entry)


class _CommandLine(NamedTuple):
    interpreter_options: list[str]
    kind: str
    target: str
    arguments: list[str]


class _ShortOptions(NamedTuple):
    """An argument such as "-uBWerror": the flags "uB", then option "W" with the value "error"."""

    flags: str
    option: str = ""
    value: str = ""


def _parse_command_line(argv: Sequence[str]) -> _CommandLine:
    """Parse the arguments of `python`, such as `-u -W error manage.py run_group_workers`."""
    options: list[str] = []
    rest = deque(argv)
    while rest and rest[0].startswith("-") and rest[0] != "-":  # "-" is standard input.
        argument = rest.popleft()
        if argument == "--":
            break
        if argument.startswith("--"):
            # This is --check-hash-based-pycs, which takes a value. Other long options exit Python.
            options += [argument, _pop_argument(rest)]
            continue
        short = _split_short_options(argument)
        # Children must not inherit -i (interactive prompt) or -x (skip the first line).
        flags = short.flags.replace("i", "").replace("x", "")
        if flags:
            options.append(f"-{flags}")
        if not short.option:
            continue
        value = short.value or _pop_argument(rest)
        if short.option in (_CODE, _MODULE):  # The remaining arguments belong to the program.
            return _CommandLine(options, kind=short.option, target=value, arguments=list(rest))
        options.append(f"-{short.option}{value}")
    script = _pop_argument(rest)
    return _CommandLine(options, kind=_SCRIPT, target=script, arguments=list(rest))


def _split_short_options(argument: str) -> _ShortOptions:
    letters = argument.removeprefix("-")
    match = _OPTION_WITH_VALUE.search(letters)
    if match is None:
        return _ShortOptions(flags=letters)
    flags, option, value = letters.partition(match.group())
    return _ShortOptions(flags, option, value)


def _pop_argument(rest: deque[str]) -> str:
    return rest.popleft() if rest else ""


def _starting_directory(script: str | None) -> str:
    """Return a best guess at the working directory at startup. `script` is None for `python -m`.

    The project may have called `os.chdir()` since. But if Python resolved "src/manage.py" to
    "/app/src/manage.py", for example, then it started in "/app/".
    """
    cwd = os.getcwd()
    for relative, absolute in _paths_resolved_at_startup(script):
        if relative == ".":
            return absolute
        if not os.path.isabs(relative) and absolute.endswith(os.sep + relative):
            return absolute.removesuffix(relative)
    if script is None and cwd not in sys.path:
        # `python -m` adds the directory to sys.path. $PWD identifies which entry it is.
        shell_cwd = os.environ.get("PWD", "")
        return shell_cwd if shell_cwd in sys.path else cwd
    return cwd


def _paths_resolved_at_startup(script: str | None) -> Iterator[tuple[str, str]]:
    """Yield `(relative, absolute)` pairs for paths that were resolved at startup."""
    main_file = getattr(sys.modules["__main__"], "__file__", None)
    if script and main_file:
        yield script, main_file
    for entry in sys.path:
        if entry:
            yield entry, _resolve_path_entry(entry)
