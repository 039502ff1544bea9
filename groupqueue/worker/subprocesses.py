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
_STATE = 0
_SESSION = 3
_RSS_LIMIT = 22
_SIGKILL_MASK = 1 << 8  # The lowest bit is signal 1.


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
        time.sleep(POLL_SECONDS)


def reap_orphans(children: Collection[int]) -> None:
    """As PID 1, collect the adopted processes that have exited. `children` are left to `Popen`."""
    if os.getpid() != 1:
        return
    with contextlib.suppress(ChildProcessError):
        while True:
            # WNOWAIT only looks, because collecting a child would hide its exit code from `Popen`.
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
                if line.startswith(b"ShdPnd:"):  # The signals pending for the whole process.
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
