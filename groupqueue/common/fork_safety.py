"""Reset per-process state in forked children.

uWSGI forks from C without running `os.register_at_fork()` hooks. Code that owns such state
therefore registers a callback with `after_fork()`, and calls `check()` before using the state.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

_pid = os.getpid()
_callbacks: list[Callable[[], None]] = []
# One lock per process id, because an inherited lock may be held by a thread that no longer exists.
_locks: dict[int, threading.RLock] = {}


def after_fork(callback: Callable[[], None]) -> Callable[[], None]:
    """Register a function to run once in each forked child. It must not call `check()`."""
    check()  # State that was created after the fork needs no reset.
    _callbacks.append(callback)
    return callback


def check() -> None:
    """Run the callbacks if this process has been forked since the last check."""
    global _pid  # noqa: PLW0603 - per-process state
    pid = os.getpid()
    if pid == _pid:
        return
    with _locks.setdefault(pid, threading.RLock()):
        if pid != _pid:
            for callback in _callbacks:
                callback()
            _pid = pid  # Last, so that other threads wait until the reset is complete.


if hasattr(os, "register_at_fork"):  # Not on Windows.
    os.register_at_fork(after_in_child=check)
