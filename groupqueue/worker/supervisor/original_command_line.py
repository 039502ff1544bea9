"""Detect the command line and directory that this program was started with.

Worker processes run the same command, so that any setup a project does before Django starts applies
to them.
"""

from __future__ import annotations

import os
import sys
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

# Children must not inherit -i (interactive prompt) or -x (skip the first line).
_STRIP_FLAGS = str.maketrans("", "", "ix")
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
    interpreter_options, kind, target, arguments = _parse_command_line(sys.orig_argv[1:])
    if kind == "c" or (command and command not in arguments):
        return None
    directory = _starting_directory(None if kind else target)
    if not kind:
        target = os.path.join(directory, target)
        if not os.path.exists(target):  # For example, a script read from standard input.
            return None
    return EntryPoint(interpreter_options, kind, target, arguments, directory)


def import_path() -> list[str]:
    """Return `sys.path` with relative entries resolved, for use in another process."""
    return [_resolve_path_entry(entry) if entry else "" for entry in sys.path]


def get_startup_environment() -> dict[str, str] | None:
    """Return the environment in which to start this program again, or None for the current one.

    Some versions of `opentelemetry-instrument` remove their `sitecustomize` module from PYTHONPATH
    once it has run, which would leave worker processes untraced.
    """
    directory = os.path.dirname(getattr(sys.modules.get("sitecustomize"), "__file__", None) or "")
    path = os.environ.get("PYTHONPATH", "")
    if not directory.endswith(_OPENTELEMETRY_DIRECTORY) or directory in path.split(os.pathsep):
        return None
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, [directory, path]))}


def _resolve_path_entry(entry: str) -> str:
    """Return the absolute path that Python cached when it first used a `sys.path` entry."""
    return getattr(sys.path_importer_cache.get(entry), "path", None) or os.path.abspath(entry)


def _parse_command_line(argv: Sequence[str]) -> tuple[list[str], str, str, list[str]]:
    """Split a command line into interpreter options, target kind, target and arguments."""
    options: list[str] = []
    rest = deque(argv)
    while rest and rest[0].startswith("-") and rest[0] != "-":
        argument = rest.popleft()
        if argument == "--":
            break
        if argument.startswith(
            "--"
        ):  # Only --check-hash-based-pycs gets here, and it takes a value.
            options += [argument, *_pop_argument(rest)]
            continue
        # Short options can be combined, and the last one can have its value attached.
        index = next(
            (index for index, letter in enumerate(argument) if letter in "cmWX"), len(argument)
        )
        flags, letter, value = argument[:index], argument[index : index + 1], argument[index + 1 :]
        if (flags := flags.translate(_STRIP_FLAGS)) != "-":
            options.append(flags)
        if not letter:
            continue
        value = value or "".join(_pop_argument(rest))
        if letter in "cm":
            return options, letter, value, list(rest)
        options.append(f"-{letter}{value}")
    return options, "", "".join(_pop_argument(rest)), list(rest)


def _pop_argument(rest: deque[str]) -> list[str]:
    return [rest.popleft()] if rest else []


def _starting_directory(script: str | None) -> str:
    """Return a best guess at the working directory at startup."""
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
    for entry in filter(None, sys.path):
        yield entry, _resolve_path_entry(entry)
