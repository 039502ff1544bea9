"""Give each test run its own Redis key prefix.

Tests may share a server with a live site, and clusters have only one database. An extended prefix
still matches the ACL pattern `~gq:*`, and its timestamp lets later runs delete abandoned keys.

A run has a name such as `test-1798124916-5f3a9c01`, stored in the environment so that subprocesses
inherit it. The pytest plugin imports this module in every project, so it must not import Django
or any other part of groupqueue but `system`.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from groupqueue.common.system import system

VARIABLE = "GROUPQUEUE_TEST_RUN"
"""The environment variable that holds the run's name. An empty value disables isolation."""

# Older runs are assumed to have finished.
MAX_RUN_SECONDS = 24 * 3600.0

_RUN_NAME = re.compile(r"test-(\d+)-[0-9a-f]{8}(?=-|$)")
# Django's entry points, including the wrappers that IDEs use.
_DJANGO_COMMAND = re.compile(r"manage\.py$|django-admin(\.exe)?$|django[\\/]__main__\.py$")

row_cleanups: dict[Callable[[], bool], str] = {}
"""Functions that delete this process's test rows and return whether they could, and their queue."""

_run_name: str | None = None
_worker_id = ""
_main_pid = 0
_servers: set[str] = set()
_run_file_fds: list[int] = []


def current() -> str:
    """Return the name of the current test run, or an empty string outside tests.

    In a parallel test worker, the name ends with the worker's id.
    """
    if _get_run_name() is None and is_django_test_run():
        begin()
    return _get_run_name() or ""


def begin(worker_id: str = "") -> None:
    """Start a test run, or join the parent process's run as the parallel worker `worker_id`."""
    global _main_pid, _run_name, _worker_id  # noqa: PLW0603 - per-process state
    name = _get_run_name()
    if name is None:
        _run_name = os.environ[VARIABLE] = f"test-{int(time.time())}-{os.urandom(4).hex()}"
        _main_pid = os.getpid()
    elif name and worker_id != _worker_id:
        _worker_id = worker_id
        _run_name = os.environ[VARIABLE] = f"{name}-{worker_id}"


def needs_cleanup() -> bool:
    """Return whether this process must delete test keys or rows when it exits.

    Parallel workers clean up after themselves. The main process exits last and cleans up the rest.
    """
    if is_parallel():
        return bool(_servers or row_cleanups)
    return _main_pid == os.getpid() and bool(recorded_servers() or row_cleanups)


def is_parallel() -> bool:
    """Return whether this process is a parallel test worker."""
    return bool(_worker_id)


def is_django_test_run() -> bool:
    """Return whether this is `manage.py test`, or Django's test environment is set up."""
    program, command = [*sys.argv, "", ""][:2]
    if command == "test" and _DJANGO_COMMAND.search(program):
        return True
    # `saved_data` exists between setup_test_environment() and teardown_test_environment().
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return hasattr(state, "saved_data")


def is_finished_run(name: str) -> bool:
    """Return whether a test run has finished, so that its keys can be deleted.

    The current run always counts as finished. Another run has finished if its run file is no longer
    locked, for example because it was killed. A run on another machine has no local run file, so it
    only counts as finished after `MAX_RUN_SECONDS`.
    """
    match = _RUN_NAME.match(name)
    if not match:
        return False
    if f"{name}-".startswith(f"{current()}-") or time.time() - int(match[1]) > MAX_RUN_SECONDS:
        return True
    with contextlib.suppress(OSError), _get_run_file(name).open() as run_file:
        return system.lock_file(run_file.fileno(), exclusive=True)
    return False


def record_server(server: str) -> None:
    """Record in the run file that a server may hold keys from this run."""
    if server not in _servers:
        _servers.add(server)
        with contextlib.suppress(OSError):
            fd = os.open(_get_run_file(), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
            os.write(fd, f"{server}\n".encode())
            # The file stays open, and therefore locked, until the run ends.
            _run_file_fds.append(fd)
            system.lock_file(fd, exclusive=False)


def recorded_servers() -> set[str]:
    """Return the servers recorded by any process of the run."""
    with contextlib.suppress(OSError):
        return set(_get_run_file().read_text("utf-8").splitlines())
    return set()


def clear_recorded_servers() -> None:
    """Clear the recorded servers and delete the run file."""
    _servers.clear()
    with contextlib.suppress(OSError):
        while _run_file_fds:  # Windows can't delete a file that is open.
            os.close(_run_file_fds.pop())
    with contextlib.suppress(OSError):
        _get_run_file().unlink()


# Helpers ---------------------------------------------------------------------------------


def _get_run_name() -> str | None:
    """Return the test run's name from the environment variable.

    If a test has unset the variable, the last known name is returned. Malformed values such as "1"
    are ignored. Setting the variable to an empty string is the only way to turn off key isolation.
    The tests can then see the live site's messages.
    """
    global _run_name  # noqa: PLW0603 - per-process state
    value = os.environ.get(VARIABLE, _run_name)
    _run_name = value if not value or _RUN_NAME.match(value) else None
    return _run_name


def _get_run_file(name: str = "") -> Path:
    """Return the file that lists the servers used by a run (by default, the current run)."""
    match = _RUN_NAME.match(name or _get_run_name() or "")
    return Path(tempfile.gettempdir()) / f"groupqueue-{match[0] if match else 'no-run'}"
