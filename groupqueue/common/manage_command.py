"""Find how this project's management commands are run, in order to suggest one."""

from __future__ import annotations

import os
import re
import shlex
import sys

from groupqueue.common.system import system

_PROJECT_OPTIONS = ("--settings", "--pythonpath")
_PLACEHOLDER = "NAME"
# NUL, and the surrogates that don't stand for an undecodable byte.
_NEVER_IN_ARGUMENTS = re.compile(r"[\x00\ud800-\udc7f\udd00-\udfff]")
_PLAIN_ON_WINDOWS = re.compile(r"[\w./:+-]+")
# cmd or PowerShell interprets these between double quotes.
_SPECIAL_ON_WINDOWS = re.compile(r'["\u201c-\u201e$%`]|\\$')


def get_program() -> str:
    """Return the words before a command's name, such as "python manage.py"."""
    path = sys.argv[0] if sys.argv else ""
    directory, name = os.path.split(path)
    if name == "manage.py":
        return f"python {quote_argument(_shorten(path))}"
    if name == "django-admin":
        return name
    if name == "__main__.py" and os.path.basename(directory) == "django":
        return "python -m django"
    return "python manage.py"  # This process is a web server, for example.


def get_project_options() -> list[str]:
    """Return this process's options that select the project, quoted for a shell."""
    options = []
    for argument, following in zip(sys.argv, [*sys.argv[1:], ""], strict=False):
        name, equals, value = argument.partition("=")
        if name in _PROJECT_OPTIONS:
            options.append(f"{name}={quote_argument(value if equals else following)}")
    return options


def quote_argument(text: str) -> str:
    """Quote text for this system's shells, or return a placeholder if that is impossible.

    The result is printable, and has no backtick, which would seem to end a command in a sentence.
    """
    if not system.HAS_POSIX_SHELL:
        if _PLAIN_ON_WINDOWS.fullmatch(text):
            return text
        can_be_quoted = text.isprintable() and not _SPECIAL_ON_WINDOWS.search(text)
        return f'"{text}"' if can_be_quoted else _PLACEHOLDER
    if text.isprintable() and "`" not in text:
        return shlex.quote(text)
    if _NEVER_IN_ARGUMENTS.search(text):
        return _PLACEHOLDER
    return f"$'{''.join(map(_escape, text))}'"


def _escape(character: str) -> str:
    """Escape a character for the $'…' quotes of bash and zsh."""
    if character.isprintable() and character not in "`'\\!":
        return character
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogateescape"))


def _shorten(path: str) -> str:
    """Make a path relative if it is below the current directory. Every shell accepts "/"."""
    try:
        path = path.removeprefix(os.getcwd() + os.sep)
    except OSError:  # The directory has been deleted.
        return path
    return os.path.normpath(path).replace(os.sep, "/")
