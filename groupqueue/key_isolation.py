"""Which run of a test suite does this process belong to, if any?

A run has a name, such as `test-1798124916-5f3a9c01`. It stands in the environment, so that what
tests start belongs to the run as well. The pytest plugin, which every project loads, needs this
file: it imports nothing of Django, and no other file of groupqueue.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import tempfile
import time
from pathlib import Path

if sys.platform != "win32":
    import fcntl

VARIABLE = "GROUPQUEUE_TEST_RUN"
"""The environment variable with the run's name. Empty, it says that tests are not kept apart."""

# No run lasts longer.
LONGEST_SECONDS = 24 * 3600.0

_NAME = re.compile(r"test-(\d+)-[0-9a-f]{8}(?=-|$)")
# Django's own programs, and those that IDEs put in their place.
_DJANGO_COMMAND = re.compile(r"manage\.py$|django-admin(\.exe)?$|django[\\/]__main__\.py$")

_name: str | None = None
_part = ""
_first_pid = 0
_places: set[str] = set()


def current() -> str:
    """Return the name under which this process keeps its messages apart; empty without tests.

    It is the run's name, and in parallel processes of the run that name and their own.
    """
    if _known_name() is None and is_django_test_run():
        begin()
    return _known_name() or ""


def begin(part: str = "") -> None:
    """Begin a run, unless this process belongs to one; `part` names a parallel process of it."""
    global _first_pid, _name, _part  # noqa: PLW0603 - facts of the process
    name = _known_name()
    if name is None:
        _name = os.environ[VARIABLE] = f"test-{int(time.time())}-{os.urandom(4).hex()}"
        _first_pid = os.getpid()
    elif name and part != _part:
        _part = part
        _name = os.environ[VARIABLE] = f"{name}-{part}"


def needs_cleanup() -> bool:
    """Say whether the run began in this process, which outlives its others, and used a server; or
    whether this is a parallel process of it that did."""
    return bool(_places if is_parallel() else _first_pid == os.getpid() and recorded_servers())


def is_parallel() -> bool:
    """Say whether this is one of a run's parallel processes."""
    return bool(_part)


def is_django_test_run() -> bool:
    """Say whether Django's environment for tests is set up, or `manage.py test` about to do it."""
    program, command = [*sys.argv, "", ""][:2]
    if command == "test" and _DJANGO_COMMAND.search(program):
        return True
    # What Django keeps from setting the environment up until it ends.
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return hasattr(state, "saved_data")


def is_finished_run(name: str) -> bool:
    """Say whether what has this name is left of a run: of this one, which ends, or of another.

    A run that was killed is known by its notes, which its processes no longer hold; on another
    machine by its age.
    """
    found = _NAME.match(name)
    if not found:
        return False
    if f"{name}-".startswith(f"{current()}-") or time.time() - int(found[1]) > LONGEST_SECONDS:
        return True
    with contextlib.suppress(OSError), _notes(name).open() as notes:
        return _lock(notes.fileno(), alone=True)
    return False


def record_server(place: str) -> None:
    """Note for all processes of the run that one of them may have used a server."""
    if place not in _places:
        _places.add(place)
        with contextlib.suppress(OSError):
            notes = os.open(_notes(), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
            os.write(notes, f"{place}\n".encode())
            # They stay open, and so locked, until this process ends.
            _lock(notes, alone=False)


def recorded_servers() -> set[str]:
    """Return the places that processes of the run have noted."""
    with contextlib.suppress(OSError):
        return set(_notes().read_text().splitlines())
    return set()


def clear_recorded_servers() -> None:
    """Forget what was noted."""
    _places.clear()
    with contextlib.suppress(OSError):
        _notes().unlink()


# Helpers ---------------------------------------------------------------------------------


def _known_name() -> str | None:
    """Return what the environment says, or has said: a test may empty it for a moment.

    A value that is no run's name, such as "1", says nothing: only an empty one gives the site's
    messages to tests.
    """
    global _name  # noqa: PLW0603 - a fact of the process
    found = os.environ.get(VARIABLE, _name)
    _name = found if not found or _NAME.match(found) else None
    return _name


def _lock(notes: int, *, alone: bool) -> bool:
    """Lock a run's notes; `alone`, raise OSError if others hold them. False on Windows."""
    if sys.platform == "win32":
        return False
    fcntl.flock(notes, fcntl.LOCK_EX | fcntl.LOCK_NB if alone else fcntl.LOCK_SH)
    return True


def _notes(name: str = "") -> Path:
    """Return the file in which the processes of a run, or of this one, note places."""
    found = _NAME.match(name or _known_name() or "")
    return Path(tempfile.gettempdir()) / f"groupqueue-{found[0] if found else 'no-run'}"
