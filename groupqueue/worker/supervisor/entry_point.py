"""With which command was this program started, and where, so that it can be started once more?

So what a project's own program does before Django starts holds in worker processes as well.
"""

from __future__ import annotations

import os
import sys
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

# They ask for a prompt at the end, and for the first line of the program to be left out.
_NOT_FOR_CHILDREN = str.maketrans("", "", "ix")


@dataclass(frozen=True, slots=True)
class EntryPoint:
    """A command line of Python, taken apart."""

    interpreter_options: Sequence[str]
    kind: str
    """What `target` is: "m" for a module, "" for the path of a program."""
    target: str
    arguments: Sequence[str]
    directory: str
    """Where the program was started; it may have changed its directory since."""

    def __str__(self) -> str:
        return f"python -{self.kind} {self.target}" if self.kind else self.target


def find_entry_point(command: str) -> EntryPoint | None:
    """Return how this program was started, if the management command stands on its command line.

    None if code has called the command: that program may do other things, too.
    """
    if threading.current_thread() is not threading.main_thread():
        return None
    interpreter_options, kind, target, arguments = _taken_apart(sys.orig_argv[1:])
    if kind == "c" or command not in arguments:
        return None
    directory = _starting_directory(None if kind else target)
    if not kind:
        target = os.path.join(directory, target)
        if not os.path.exists(target):  # read from standard input, for example
            return None
    return EntryPoint(interpreter_options, kind, target, arguments, directory)


def import_path() -> list[str]:
    """Return where this program looks for modules, so that it means the same elsewhere."""
    return [_first_meaning(entry) if entry else "" for entry in sys.path]


def _first_meaning(entry: str) -> str:
    """Return what a relative entry meant when it was first used, as it does for ever."""
    return getattr(sys.path_importer_cache.get(entry), "path", None) or os.path.abspath(entry)


def _taken_apart(words: Sequence[str]) -> tuple[list[str], str, str, list[str]]:
    """Return Python's own options, the kind of what it runs, what it runs, and the arguments."""
    options: list[str] = []
    rest = deque(words)
    while rest and rest[0].startswith("-") and rest[0] != "-":
        word = rest.popleft()
        if word == "--":
            break
        if word.startswith("--"):  # there is one that does not end the interpreter at once
            options += [word, *_next(rest)]
            continue
        # Several letters may follow one dash; the value of the last one may follow it at once.
        place = next((place for place, letter in enumerate(word) if letter in "cmWX"), len(word))
        flags, letter, value = word[:place], word[place : place + 1], word[place + 1 :]
        if (flags := flags.translate(_NOT_FOR_CHILDREN)) != "-":
            options.append(flags)
        if not letter:
            continue
        value = value or "".join(_next(rest))
        if letter in "cm":
            return options, letter, value, list(rest)
        options.append(f"-{letter}{value}")
    return options, "", "".join(_next(rest)), list(rest)


def _next(rest: deque[str]) -> list[str]:
    return [rest.popleft()] if rest else []


def _starting_directory(script: str | None) -> str:
    """Return where this program was started, as far as anything still tells."""
    now = os.getcwd()
    for relative, absolute in _resolved_at_the_start(script):
        if relative == ".":
            return absolute
        if not os.path.isabs(relative) and absolute.endswith(os.sep + relative):
            return absolute.removesuffix(relative)
    if script is None and now not in sys.path:
        # Python puts the directory there when it runs a module. The shell tells which one it was.
        shown_by_shell = os.environ.get("PWD", "")
        return shown_by_shell if shown_by_shell in sys.path else now
    return now


def _resolved_at_the_start(script: str | None) -> Iterator[tuple[str, str]]:
    """Return relative paths, and what they meant when they were first used."""
    main_file = getattr(sys.modules["__main__"], "__file__", None)
    if script and main_file:
        yield script, main_file
    for entry in filter(None, sys.path):
        yield entry, _first_meaning(entry)
