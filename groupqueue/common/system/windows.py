"""The implementation of `System` for Windows, which is only supported for development."""

from __future__ import annotations

import _winapi
import atexit
import contextlib
import ctypes
import errno
import io
import msvcrt
import os
import select
import selectors
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from ctypes.wintypes import DWORD, HANDLE
from typing import Any, NoReturn

assert sys.platform == "win32"  # noqa: S101 - makes type checkers skip this file elsewhere

HAS_EMBEDDED_SERVER = False
HAS_POSIX_SHELL = False
KILL_TIMEOUT_SECONDS = 0.0

POLL_SECONDS = 0.05
MAX_MAPPED_BYTES = 16 * 1024 * 1024

_STDIN = 0
_RESTARTED_ENV_VAR = "GROUPQUEUE_WORKER_RESTARTED"
_EXIT_RESTART = 3
# Remove the variable, so that it doesn't apply to subprocesses.
_was_restarted = bool(os.environ.pop(_RESTARTED_ENV_VAR, ""))

# Constants and structures of the Windows API.
_PIPE_NOWAIT = 1
_JOB_OBJECT_EXTENDED_LIMIT_INFORMATION = 9
_JOB_OBJECT_LIMIT_BREAKAWAY_OK = 0x800
_JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE = 0x2000
_JOB_LIMITS = struct.Struct("2q L 2N L N 2L 6Q 4N")
_JOB_LIMIT_FLAGS_OFFSET = struct.calcsize("2q")
_MEMORY_COUNTERS = struct.Struct("2L 8N")

# A private instance, so that the result types don't affect other libraries.
_kernel32 = ctypes.WinDLL("kernel32")
_kernel32.CreateJobObjectW.restype = HANDLE
_kernel32.CreateMutexW.restype = HANDLE


def get_user_id() -> str:
    return os.getlogin()


# Signals ------------------------------------------------------------------------------------


def get_stop_signals() -> list[signal.Signals]:
    return [signal.SIGTERM, signal.SIGINT, signal.SIGBREAK]


@contextlib.contextmanager
def unblock_signals(signals: Collection[int]) -> Iterator[None]:
    yield  # Windows has no signal masks.


# Files and pipes ----------------------------------------------------------------------------


def lock_file(fd: int, *, exclusive: bool) -> bool:
    return False


def get_max_mapped_bytes() -> int:
    return MAX_MAPPED_BYTES  # Files aren't sparse, so their zeros are written to the disk.


def unblock_pipe(fd: int) -> None:
    # os.set_blocking() does the same, but only from Python 3.12.
    _winapi.SetNamedPipeHandleState(msvcrt.get_osfhandle(fd), _PIPE_NOWAIT, None, None)


def read_pipe(fd: int, max_bytes: int) -> bytes:
    try:
        return os.read(fd, max_bytes)
    except OSError as error:
        if error.errno == errno.EINVAL:  # Python 3.11 reports an empty pipe like this.
            raise BlockingIOError from error
        raise


def create_pipe_selector() -> selectors.BaseSelector:
    return _PollingSelector()


def is_broken_pipe(error: BaseException) -> bool:
    if isinstance(error, BrokenPipeError):
        return True
    # An invalid path also causes EINVAL, but that error names the file.
    return isinstance(error, OSError) and error.errno == errno.EINVAL and error.filename is None


def is_socket_readable(fd: int) -> bool:
    readable, _, failed = select.select([fd], [], [fd], 0)
    return bool(readable or failed)


class _PollingSelector(selectors.SelectSelector):
    """Selects every pipe after a short sleep, because select() only accepts sockets."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        time.sleep(POLL_SECONDS if timeout is None else min(timeout, POLL_SECONDS))
        return [(key, selectors.EVENT_READ) for key in self.get_map().values()]


# Processes ----------------------------------------------------------------------------------


@contextlib.contextmanager
def prepare_spawn(
    inherited_fds: Collection[int], environment: Mapping[str, str] | None
) -> Iterator[dict[str, Any]]:
    for fd in inherited_fds:
        os.set_inheritable(fd, True)
    handles = [export_file(fd) for fd in inherited_fds]
    startup_info = subprocess.STARTUPINFO(lpAttributeList={"handle_list": handles})
    try:
        yield {"startupinfo": startup_info, **_bypass_launcher(environment or os.environ)}
    finally:
        for fd in inherited_fds:
            os.set_inheritable(fd, False)


def export_file(fd: int) -> int:
    return msvcrt.get_osfhandle(fd)


def import_file(number: int) -> int:
    return msvcrt.open_osfhandle(number, 0)


def replace_process(arguments: Sequence[str]) -> NoReturn:
    """Run the command as a subprocess, because `os.execv` would return the console to the shell.

    The first process stays, and runs the command again whenever its subprocess calls this function.
    """
    if _was_restarted:
        os._exit(_EXIT_RESTART)  # The program could catch SystemExit.
    for number in (signal.SIGINT, signal.SIGBREAK):  # The subprocess receives them too.
        signal.signal(number, lambda *_: None)
    tag_process()  # Killing this process must stop the command.
    options: dict[str, Any] = {"env": {**os.environ, _RESTARTED_ENV_VAR: "1"}}
    if arguments[0] == sys.executable:
        options = _bypass_launcher(options["env"])
    code = _EXIT_RESTART
    while code == _EXIT_RESTART:
        code = subprocess.call(arguments, **options)
    sys.exit(code)


def get_resident_bytes() -> int:
    counters = ctypes.create_string_buffer(_MEMORY_COUNTERS.size)
    _kernel32.K32GetProcessMemoryInfo(_get_current_process(), counters, len(counters))
    _size, _page_faults, _peak_bytes, working_set_bytes, *_ = _MEMORY_COUNTERS.unpack(counters)
    return int(working_set_bytes)


def is_killed(pid: int) -> bool:
    return False


def reap_orphans(children: Collection[int]) -> None:
    """Do nothing, because Windows has no zombies."""


def tag_process() -> Sequence[int]:
    """Join a new job, whose processes Windows kills as soon as this one has died."""
    job = HANDLE(_kernel32.CreateJobObjectW(None, None))
    _set_job_flags(job, _JOB_OBJECT_LIMIT_BREAKAWAY_OK | _JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE)
    _kernel32.AssignProcessToJobObject(job, _get_current_process())
    # As on Linux, subprocesses outlive a graceful exit. A forced exit doesn't run this hook.
    atexit.register(_set_job_flags, job, _JOB_OBJECT_LIMIT_BREAKAWAY_OK)
    return ()


def kill_tagged(tag: Sequence[int], *, is_own: bool = False) -> None:
    """Leave it to the job; see `tag_process`."""


def enable_stack_dumps(fd: int) -> None:
    """Do nothing, because faulthandler can't respond to a signal on Windows."""


def request_stack_dump(pid: int) -> bool:
    return False


def _bypass_launcher(environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the options for `Popen` that start the interpreter itself.

    A virtual environment's python.exe only launches the interpreter as a subprocess, which would
    have another pid, and could still be running when the launcher has been killed.
    """
    interpreter = getattr(sys, "_base_executable", sys.executable)
    if interpreter == sys.executable:
        return {"env": environment}
    # The launcher uses this variable to tell the interpreter about the virtual environment.
    variables = {**environment, "__PYVENV_LAUNCHER__": sys.executable}
    return {"executable": interpreter, "env": variables}


def _get_current_process() -> HANDLE:
    return HANDLE(_winapi.GetCurrentProcess())


def _set_job_flags(job: HANDLE, flags: int) -> None:
    limits = ctypes.create_string_buffer(_JOB_LIMITS.size)
    struct.pack_into("L", limits, _JOB_LIMIT_FLAGS_OFFSET, flags)
    _kernel32.SetInformationJobObject(
        job, _JOB_OBJECT_EXTENDED_LIMIT_INFORMATION, limits, len(limits)
    )


# The terminal -------------------------------------------------------------------------------


def find_terminal() -> str:
    # isatty() is also true for NUL.
    with contextlib.suppress(OSError):
        if _kernel32.GetConsoleMode(HANDLE(export_file(_STDIN)), ctypes.byref(DWORD())):
            return f"groupqueue-console-{os.getpid()}"
    return ""


def is_in_foreground() -> bool:
    return True  # A console has no background.


@contextlib.contextmanager
def lock_terminal(terminal: str) -> Iterator[None]:
    mutex = _kernel32.CreateMutexW(None, False, terminal)
    # The wait also ends if the owner dies.
    _winapi.WaitForSingleObject(mutex, _winapi.INFINITE)
    try:
        yield
    finally:
        _kernel32.ReleaseMutex(HANDLE(mutex))
        _winapi.CloseHandle(mutex)


@contextlib.contextmanager
def open_terminal() -> Iterator[int]:
    # input() gets UTF-8 from a console, but decodes it with the encoding of sys.stdin.
    if isinstance(sys.stdin, io.TextIOWrapper):
        with contextlib.suppress(io.UnsupportedOperation):  # It has already been read from.
            sys.stdin.reconfigure(encoding="utf-8")
    fd = os.open("CONIN$", os.O_RDWR | os.O_BINARY)
    try:
        yield fd
    finally:
        os.close(fd)


def restore_terminal() -> None:
    """Do nothing, because Python doesn't change the console's mode at a prompt."""
