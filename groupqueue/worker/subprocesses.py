"""Find and kill the subprocesses of a worker process, even after that process has died.

A separate process group would detach workers from Ctrl-C, Ctrl-Z and group-wide signals. Instead,
a worker process tags itself with a unique value of RLIMIT_RSS. Linux ignores that limit, but passes
it on to all descendants, even to those that clear their environment. Other systems have no /proc to
search, so nothing is killed there.
"""

from __future__ import annotations

import contextlib
import os
import resource
import secrets
import signal
import sys
import time
from collections.abc import Collection, Sequence

KILL_TIMEOUT_SECONDS = 2.0
POLL_SECONDS = 0.005
# Positions in /proc/<pid>/stat, counted from the field after the program's name.
_STATE, _SESSION, _RSS_LIMIT = 0, 3, 22
_SIGKILL_MASK = 1 << 8  # The lowest bit is signal 1.


def tag_process() -> Sequence[int]:
    """Tag this process and its future descendants. Return the argument for `kill_tagged`."""
    if sys.platform != "linux":
        return ()
    _, hard = resource.getrlimit(resource.RLIMIT_RSS)
    # Stay close to the real limit, since some programs use it to size their caches.
    highest = 2**62 if hard == resource.RLIM_INFINITY else hard
    tag = highest - 1 - secrets.randbelow(max(1, highest >> 8))
    try:
        resource.setrlimit(resource.RLIMIT_RSS, (tag, hard))
    except (OSError, ValueError):
        return ()
    return os.getsid(0), tag


def kill_tagged(tag: Sequence[int], *, is_own: bool = False) -> None:
    """Kill the other tagged processes and wait until they have ended.

    Processes that have started their own session are left running. So is Python's resource tracker,
    which frees shared memory and exits once all its users have, including the tag's own process.
    """
    deadline = time.monotonic() + KILL_TIMEOUT_SECONDS
    while tag and (pids := _find(*tag)) and time.monotonic() < deadline:
        victims = [pid for pid in pids if not _is_resource_tracker(pid)]
        if is_own and not victims:
            return
        for pid in victims:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(POLL_SECONDS)


def reap_orphans(children: Collection[int]) -> None:
    """As PID 1, collect the adopted processes that have exited. `children` are left to `Popen`."""
    with contextlib.suppress(ChildProcessError):
        while os.getpid() == 1:
            exited = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            if exited is None or exited.si_pid in children:
                return
            os.waitpid(exited.si_pid, 0)


def is_killed(pid: int) -> bool:
    """Return whether a process is known to have received SIGKILL, or to be gone.

    `wait()` only reports a killed process once all of its memory has been freed.
    """
    if not _has_own_proc():
        return False
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            for line in file:
                if line.startswith(b"ShdPnd:"):
                    pending_signals = int(line.removeprefix(b"ShdPnd:"), 16)
                    return bool(pending_signals & _SIGKILL_MASK)
    except (FileNotFoundError, ProcessLookupError):
        return True
    except OSError:  # For example, no file descriptor is free.
        return False
    return False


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


def _find(session: int, limit: int) -> list[int]:
    if not _has_own_proc():
        return []
    pids = []
    with contextlib.suppress(OSError):
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as file:
                fields = file.read().rpartition(b")")[2].split()
                is_tagged = (int(fields[_SESSION]), int(fields[_RSS_LIMIT])) == (session, limit)
                if is_tagged and fields[_STATE] != b"Z" and pid != os.getpid():
                    pids.append(pid)
    return pids
