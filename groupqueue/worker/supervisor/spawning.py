"""Start the operating system process for a worker process.

Forking after Django starts would share sockets and locks. `multiprocessing`'s spawn method
reimports the main module, and orphans children if the parent is killed. The supervisor instead
starts subprocesses, and communicates through the scoreboard and two pipes, which close if it dies.
"""

from __future__ import annotations

import contextlib
import errno
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from groupqueue.common.system import system
from groupqueue.worker import child
from groupqueue.worker.scoreboard import NO_FILE, Scoreboard
from groupqueue.worker.supervisor.original_command_line import EntryPoint, get_startup_environment

_SHORTAGE_ERRNOS = (errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
# ERROR_OUTOFMEMORY, ERROR_NO_SYSTEM_RESOURCES, ERROR_COMMITMENT_LIMIT and ERROR_NOT_ENOUGH_QUOTA,
# all of which Python reports as EINVAL.
_SHORTAGE_WINERRORS = (14, 1450, 1455, 1816)


class SpawnedProcess(NamedTuple):
    """A new process, which is waiting for its startup parameters on standard input."""

    process: subprocess.Popen[bytes]
    report_read_fd: int
    scoreboard: Scoreboard
    inherited_report: int
    """The number by which the new process knows the write end of the report pipe."""
    inherited_scoreboard: int
    """The number by which it knows the scoreboard's file, or `NO_FILE`."""


def spawn(entry_point: EntryPoint | None, on_exit: Callable[[], None]) -> SpawnedProcess:
    """Start a process. When it exits, `on_exit` is called from another thread.

    Raises:
        OSError: If the interpreter cannot be run, or a resource has run out; see `is_shortage`.
        RuntimeError: If the system is out of threads.
    """
    with contextlib.ExitStack() as on_failure:
        scoreboard = Scoreboard.create()
        on_failure.callback(scoreboard.close)

        read_fd, write_fd = os.pipe()
        on_failure.callback(os.close, read_fd)
        system.unblock_pipe(read_fd)

        inherited_fds = {write_fd}
        inherited_report = system.export_file(write_fd)
        inherited_scoreboard = NO_FILE
        if scoreboard.fd != NO_FILE:
            inherited_fds.add(scoreboard.fd)
            inherited_scoreboard = system.export_file(scoreboard.fd)
        try:
            process = _run_child_script(entry_point, inherited_fds)
        finally:
            os.close(write_fd)
        on_failure.enter_context(process)  # Closes its standard input and waits for it.
        on_failure.callback(process.kill)

        def wait_for_exit() -> None:
            process.wait()
            on_exit()

        threading.Thread(target=wait_for_exit, daemon=True).start()
        on_failure.pop_all()
    return SpawnedProcess(process, read_fd, scoreboard, inherited_report, inherited_scoreboard)


def is_shortage(error: OSError | RuntimeError) -> bool:
    """Return whether `spawn` has run out of processes, threads, memory or file descriptors."""
    if not isinstance(error, OSError):
        return True
    return error.errno in _SHORTAGE_ERRNOS or getattr(error, "winerror", 0) in _SHORTAGE_WINERRORS


def _run_child_script(
    entry_point: EntryPoint | None, inherited_fds: Collection[int]
) -> subprocess.Popen[bytes]:
    flags = entry_point.interpreter_options if entry_point else _get_interpreter_flags()
    directory = None
    if entry_point and os.path.isdir(entry_point.directory):  # A deploy may have deleted it.
        directory = entry_point.directory
    arguments = [sys.executable, *flags, child.__file__]
    with system.prepare_spawn(inherited_fds, get_startup_environment()) as options:
        return subprocess.Popen(arguments, stdin=subprocess.PIPE, cwd=directory, **options)


def _get_interpreter_flags() -> Sequence[str]:
    """Return the -W and -X options of this interpreter, to pass on to children."""
    flags = [f"-W{option}" for option in sys.warnoptions]
    for name, value in sys._xoptions.items():
        flags.append(f"-X{name}" if value is True else f"-X{name}={value}")
    return flags
