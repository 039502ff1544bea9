"""Lend the terminal to pdb, and detect that a worker process is being debugged.

Standard input is /dev/null except while pdb prompts, so that no other code waits for the terminal.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import logging
import os
import signal
import sys
import termios
import threading
from collections.abc import Iterator
from types import FrameType
from typing import Any

log = logging.getLogger("groupqueue.worker")

_STDIN = 0
# Positions in the result of tcgetattr().
_INPUT_MODES = 0
_LOCAL_MODES = 3

_prompting_threads: set[int] = set()
"""The threads that are at a prompt or are waiting for one."""
_stdin_lock = threading.Lock()


def find_terminal() -> str:
    """Return the path of the terminal on standard input, or "" if there is none."""
    try:
        return os.ttyname(_STDIN)
    except OSError:
        return ""


def install(terminal: str) -> None:
    """Make breakpoints prompt on the supervisor's terminal, or skip them if it has none."""
    has_custom_hook = sys.breakpointhook is not sys.__breakpointhook__
    if terminal:
        _wrap_pdb(terminal)
        _wrap_end_of_input()
        if sys.version_info >= (3, 14):
            _replace_set_trace()
    elif not has_custom_hook and not os.environ.get("PYTHONBREAKPOINT"):
        sys.breakpointhook = lambda *_, **__: _log_skipped(sys._getframe(1))


def is_active() -> bool:
    """Return whether pdb is prompting, or a client is connected to debugpy."""
    if _prompting_threads:
        return True
    # debugpy.is_client_connected() calls this too, but loads the debugger if it isn't running.
    is_attached = getattr(sys.modules.get("pydevd"), "_is_attached", None)
    return is_attached is not None and bool(is_attached())


def restore_terminal() -> None:
    """Undo readline's changes to the terminal, after a process has exited at a prompt."""
    if not _is_in_foreground():
        return
    with contextlib.suppress(termios.error):
        modes = termios.tcgetattr(_STDIN)
        modes[_INPUT_MODES] |= termios.ICRNL
        modes[_LOCAL_MODES] |= termios.ECHO | termios.ICANON
        termios.tcsetattr(_STDIN, termios.TCSANOW, modes)


def _wrap_pdb(terminal: str) -> None:
    """Wrap pdb's prompt, which covers `breakpoint()`, `set_trace()` and `post_mortem()`."""
    import pdb  # noqa: PLC0415 - slow to import, and not needed without a terminal

    original = pdb.Pdb.cmdloop

    def cmdloop(self: pdb.Pdb, intro: Any = None) -> None:
        thread = threading.get_ident()
        if thread in _prompting_threads:  # The `debug` command nests prompts.
            original(self, intro)
            return
        # After `continue`, Ctrl-C must still stop the worker.
        self.nosigint = True  # type: ignore[attr-defined]
        _prompting_threads.add(thread)
        try:
            if self.stdin is not sys.stdin:  # A remote debugger has its own input.
                original(self, intro)
            elif _is_in_foreground():
                with _take_turn(terminal), _attach_stdin():
                    original(self, intro)
            else:
                _log_skipped(self.curframe)
                self.set_continue()
        finally:
            _prompting_threads.discard(thread)

    pdb.Pdb.cmdloop = cmdloop  # type: ignore[assignment, method-assign, unused-ignore]


def _wrap_end_of_input() -> None:
    """Resume the task after Ctrl-Z and `bg`. pdb would take the failed read for Ctrl-D and quit."""
    import pdb  # noqa: PLC0415 - slow to import, and not needed without a terminal

    original = pdb.Pdb.do_EOF

    @functools.wraps(original)
    def handle_end_of_input(self: pdb.Pdb, arg: str) -> bool | None:
        is_remote = self.stdin is not sys.stdin
        if is_remote or _is_in_foreground():
            return original(self, arg)
        _log_skipped(self.curframe)
        self.set_continue()
        return True

    pdb.Pdb.do_EOF = handle_end_of_input  # type: ignore[assignment, method-assign, unused-ignore]


def _replace_set_trace() -> None:
    """Give each thread its own debugger. Python 3.14 shares one, with the latest thread's frame."""
    import pdb  # noqa: PLC0415 - slow to import, and not needed without a terminal

    local = threading.local()
    # Only one debugger at a time can use the default backend, `sys.monitoring`.
    options: dict[str, Any] = {"mode": "inline", "backend": "settrace", "colorize": True}

    def get_debugger(header: str | None) -> Any:
        if not hasattr(local, "debugger"):
            local.debugger = pdb.Pdb(**options)
        if header is not None:
            local.debugger.message(header)
        return local.debugger

    def set_trace(*, header: str | None = None, **keywords: Any) -> None:
        get_debugger(header).set_trace(sys._getframe(1), **keywords)

    async def set_trace_async(*, header: str | None = None, **keywords: Any) -> None:
        await get_debugger(header).set_trace_async(sys._getframe(1), **keywords)

    vars(pdb).update(set_trace=set_trace, set_trace_async=set_trace_async)


def _is_in_foreground() -> bool:
    try:
        with open("/dev/tty", "rb", buffering=0) as device:
            return os.tcgetpgrp(device.fileno()) == os.getpgrp()
    except OSError:
        return False


@contextlib.contextmanager
def _take_turn(terminal: str) -> Iterator[None]:
    """Wait until no other thread or process is prompting."""
    with _stdin_lock, contextlib.ExitStack() as cleanup:
        # A lock on /dev/tty would apply to every terminal. After `su`, this path may be unreadable.
        with contextlib.suppress(OSError):
            device = cleanup.enter_context(open(terminal, "rb", buffering=0))
            fcntl.flock(device, fcntl.LOCK_EX)
        yield


@contextlib.contextmanager
def _attach_stdin() -> Iterator[None]:
    with contextlib.ExitStack() as cleanup:
        # If the worker moves to the background, reading must fail instead of suspending it.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTIN, signal.SIGTTOU})
        cleanup.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
        previous_fd = os.dup(_STDIN)
        cleanup.callback(os.close, previous_fd)
        cleanup.callback(os.dup2, previous_fd, _STDIN)
        with open("/dev/tty", "rb", buffering=0) as device:
            os.dup2(device.fileno(), _STDIN)
        yield


def _log_skipped(frame: FrameType | None) -> None:
    log.warning(
        "Skipping the breakpoint at %s, because the worker is not in the foreground of a terminal",
        f"{frame.f_code.co_filename}:{frame.f_lineno}" if frame else "an unknown line",
        extra={"action": "breakpoint_skipped"},
    )
