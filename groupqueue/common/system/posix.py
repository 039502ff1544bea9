"""The implementation of `System` for Linux and macOS."""

from __future__ import annotations

import contextlib
import faulthandler
import fcntl
import os
import resource
import secrets
import select
import selectors
import signal
import sys
import termios
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, NoReturn

HAS_EMBEDDED_SERVER = True
HAS_POSIX_SHELL = True

# A supervisor may start processes of another release, so this must not change.
DUMP_SIGNAL = signal.SIGVTALRM
KILL_TIMEOUT_SECONDS = 2.0
KILL_POLL_SECONDS = 0.005

_STDIN = 0
# Positions in the result of tcgetattr().
_INPUT_MODES = 0
_LOCAL_MODES = 3
# Positions in /proc/<pid>/stat, counted from the field after the program's name.
_STATE = 0
_SESSION = 3
_RSS_LIMIT = 22
_SIGKILL_MASK = 1 << 8  # The lowest bit is signal 1.


def get_user_id() -> str:
    return str(os.getuid())


# Signals ------------------------------------------------------------------------------------


def get_stop_signals() -> list[signal.Signals]:
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # For example, under nohup.
        return [signal.SIGTERM, signal.SIGINT]
    return [signal.SIGTERM, signal.SIGINT, signal.SIGHUP]


def unblock_signals(signals: Collection[int]) -> AbstractContextManager[None]:
    return _change_mask(signal.SIG_UNBLOCK, signals)


@contextlib.contextmanager
def _change_mask(how: int, signals: Collection[int]) -> Iterator[None]:
    previous_mask = signal.pthread_sigmask(how, signals)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


# Files and pipes ----------------------------------------------------------------------------


def lock_file(fd: int, *, exclusive: bool) -> bool:
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB if exclusive else fcntl.LOCK_SH)
    return True


def get_max_mapped_bytes() -> int:
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    return limit if limit >= 0 else sys.maxsize  # A negative value means that there is no limit.


def unblock_pipe(fd: int) -> None:
    os.set_blocking(fd, False)


def read_pipe(fd: int, max_bytes: int) -> bytes:
    return os.read(fd, max_bytes)


def create_pipe_selector() -> selectors.BaseSelector:
    return selectors.DefaultSelector()


def is_broken_pipe(error: BaseException) -> bool:
    return isinstance(error, BrokenPipeError)


def is_socket_readable(fd: int) -> bool:
    events = select.poll()  # select() only accepts low descriptors.
    events.register(fd, select.POLLIN)
    return bool(events.poll(0))


# Processes ----------------------------------------------------------------------------------


@contextlib.contextmanager
def prepare_spawn(
    inherited_fds: Collection[int], environment: Mapping[str, str] | None
) -> Iterator[dict[str, Any]]:
    # Ctrl-C reaches the whole process group. The child inherits this mask, and unblocks the signal
    # once it has installed a handler.
    with _change_mask(signal.SIG_BLOCK, {signal.SIGINT}):
        yield {"pass_fds": inherited_fds, "env": environment}


def export_file(fd: int) -> int:
    return fd


def import_file(number: int) -> int:
    return number


def replace_process(arguments: Sequence[str]) -> NoReturn:
    os.execv(arguments[0], list(arguments))  # noqa: S606 - this process's own command line


def get_resident_bytes() -> int:
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            _total_pages, resident_pages, *_ = file.read().split()
        return int(resident_pages) * resource.getpagesize()
    except OSError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024  # Only macOS reports bytes.


def is_killed(pid: int) -> bool:
    """Return whether a process is known to have received SIGKILL, or to be gone.

    `wait()` only reports a killed process once all of its memory has been freed.
    """
    if not _has_own_proc():
        return False
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            for line in file:
                if line.startswith(b"ShdPnd:"):  # The signals pending for the whole process.
                    pending_signals = int(line.removeprefix(b"ShdPnd:"), 16)
                    return bool(pending_signals & _SIGKILL_MASK)
    except (FileNotFoundError, ProcessLookupError):
        return True
    except OSError:  # For example, no file descriptor is free.
        return False
    return False


def reap_orphans(children: Collection[int]) -> None:
    if os.getpid() != 1:
        return
    with contextlib.suppress(ChildProcessError):
        while True:
            # WNOWAIT only looks, because collecting a child would hide its exit code from `Popen`.
            exited = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            if exited is None or exited.si_pid in children:
                return
            os.waitpid(exited.si_pid, 0)


def enable_stack_dumps(fd: int) -> None:
    faulthandler.register(DUMP_SIGNAL, fd)


def request_stack_dump(pid: int) -> bool:
    with contextlib.suppress(OSError):
        os.kill(pid, DUMP_SIGNAL)
    return True


# Subprocesses of handlers -------------------------------------------------------------------
#
# A separate process group would detach workers from Ctrl-C, Ctrl-Z and group-wide signals. Instead,
# a worker process tags itself with a unique value of RLIMIT_RSS. Linux ignores that limit, but
# passes it on to all descendants, even to those that clear their environment. macOS has no /proc to
# search, so nothing is killed there.


def tag_process() -> Sequence[int]:
    """Tag this process and its future descendants.

    Returns:
        The tag for `kill_tagged`: the session id and the unique limit. It is empty if the process
        can't be tagged.
    """
    if sys.platform != "linux":
        return ()
    _, hard_limit = resource.getrlimit(resource.RLIMIT_RSS)
    highest = 2**62 if hard_limit == resource.RLIM_INFINITY else hard_limit
    # Stay just below the real limit, since some programs use it to size their caches.
    spread = max(1, highest // 256)
    unique_limit = highest - 1 - secrets.randbelow(spread)
    try:
        resource.setrlimit(resource.RLIMIT_RSS, (unique_limit, hard_limit))
    except (OSError, ValueError):
        return ()
    return os.getsid(0), unique_limit


def kill_tagged(tag: Sequence[int], *, is_own: bool = False) -> None:
    """Kill the other tagged processes and wait until they have ended.

    Processes that have started their own session are left running. Python's resource tracker isn't
    killed either, because it frees shared memory. It exits once all of its users have exited.

    `is_own` says that the caller is the process that created the tag. The caller is then one of
    those users, so it doesn't wait for the resource tracker.
    """
    if not tag:
        return
    session, rss_limit = tag
    deadline = time.monotonic() + KILL_TIMEOUT_SECONDS
    while True:
        pids = _find_tagged(session, rss_limit)
        if not pids or time.monotonic() >= deadline:
            return
        victims = [pid for pid in pids if not _is_resource_tracker(pid)]
        if is_own and not victims:
            return
        for pid in victims:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(KILL_POLL_SECONDS)


def _has_own_proc() -> bool:
    """Return whether /proc was mounted for this PID namespace, so that its numbers apply."""
    try:
        return int(os.readlink("/proc/self")) == os.getpid()
    except OSError:
        return False


def _is_resource_tracker(pid: int) -> bool:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/cmdline", "rb") as file:
        return b".resource_tracker import main" in file.read()
    return False


def _find_tagged(session: int, rss_limit: int) -> list[int]:
    """Return the ids of the running processes that have a tag, except for this process."""
    if not _has_own_proc():
        return []
    try:
        pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    except OSError:
        return []
    return [pid for pid in pids if pid != os.getpid() and _is_tagged(pid, session, rss_limit)]


def _is_tagged(pid: int, session: int, rss_limit: int) -> bool:
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            stat = file.read()
    except OSError:  # For example, the process has just exited.
        return False
    # The program's name is in parentheses, and may itself contain spaces and parentheses.
    _, _, after_name = stat.rpartition(b")")
    fields = after_name.split()
    if len(fields) <= _RSS_LIMIT:
        return False
    if fields[_STATE] == b"Z":  # A zombie has already ended.
        return False
    return int(fields[_SESSION]) == session and int(fields[_RSS_LIMIT]) == rss_limit


# The terminal -------------------------------------------------------------------------------


def find_terminal() -> str:
    try:
        return os.ttyname(_STDIN)
    except OSError:
        return ""


def is_in_foreground() -> bool:
    try:
        with open("/dev/tty", "rb", buffering=0) as device:
            return os.tcgetpgrp(device.fileno()) == os.getpgrp()
    except OSError:
        return False


@contextlib.contextmanager
def lock_terminal(terminal: str) -> Iterator[None]:
    with contextlib.ExitStack() as cleanup:
        # A lock on /dev/tty would apply to every terminal. After `su`, this path may be unreadable.
        with contextlib.suppress(OSError):
            device = cleanup.enter_context(open(terminal, "rb", buffering=0))
            fcntl.flock(device, fcntl.LOCK_EX)
        yield


@contextlib.contextmanager
def open_terminal() -> Iterator[int]:
    with (
        # If the worker moves to the background, reading must fail instead of suspending it.
        _change_mask(signal.SIG_BLOCK, {signal.SIGTTIN, signal.SIGTTOU}),
        open("/dev/tty", "rb", buffering=0) as device,
    ):
        yield device.fileno()


def restore_terminal() -> None:
    if not is_in_foreground():
        return
    with contextlib.suppress(termios.error):
        modes = termios.tcgetattr(_STDIN)
        modes[_INPUT_MODES] |= termios.ICRNL
        modes[_LOCAL_MODES] |= termios.ECHO | termios.ICANON
        termios.tcsetattr(_STDIN, termios.TCSANOW, modes)
