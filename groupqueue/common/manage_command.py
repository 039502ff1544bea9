"""Find how this project's management commands are run, in order to suggest one."""

from __future__ import annotations

import os
import shlex
import sys

_PROJECT_OPTIONS = ("--settings", "--pythonpath")


def get_program() -> str:
    """Return the words before a command's name, such as "python manage.py"."""
    path = sys.argv[0] if sys.argv else ""
    directory, name = os.path.split(path)
    if name == "manage.py":
        return f"python {shlex.quote(_shorten(path))}"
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
            options.append(f"{name}={shlex.quote(value if equals else following)}")
    return options


def _shorten(path: str) -> str:
    """Make a path relative if it is below the current directory. Every shell accepts "/"."""
    try:
        path = path.removeprefix(os.getcwd() + os.sep)
    except OSError:  # The directory has been deleted.
        return path
    return os.path.normpath(path).replace(os.sep, "/")
