"""Lend the terminal to pdb, and detect that a worker process is being debugged.

Standard input is /dev/null except while pdb prompts, so that no other code waits for the terminal.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import logging
import os
import sys
import threading
from collections.abc import Iterator
from types import FrameType
from typing import Any

from groupqueue.common.system import system

log = logging.getLogger("groupqueue.worker")

_STDIN = 0

_prompting_threads: set[int] = set()
"""The threads that are at a prompt or are waiting for one."""
_stdin_lock = threading.Lock()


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
            elif system.is_in_foreground():
                with _attach_stdin(terminal):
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
        if is_remote or system.is_in_foreground():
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


@contextlib.contextmanager
def _attach_stdin(terminal: str) -> Iterator[None]:
    """Wait until no other thread or process is prompting, and read from the terminal."""
    with _stdin_lock, system.lock_terminal(terminal), contextlib.ExitStack() as cleanup:
        previous_fd = os.dup(_STDIN)
        cleanup.callback(os.close, previous_fd)
        cleanup.callback(os.dup2, previous_fd, _STDIN)
        os.dup2(cleanup.enter_context(system.open_terminal()), _STDIN)
        _reinitialize_libedit()
        yield


@functools.cache
def _reinitialize_libedit() -> None:
    """Import `readline` again if it uses libedit, as is usual on macOS.

    libedit only examines standard input when the module is imported. pdb or the project has done
    that while it was /dev/null, after which `input()` would never return.
    """
    stale = sys.modules.get("readline")
    if stale is None or "libedit" not in (stale.__doc__ or ""):
        return
    delimiters = stale.get_completer_delims()
    del sys.modules["readline"]
    importlib.import_module("readline").set_completer_delims(delimiters)


def _log_skipped(frame: FrameType | None) -> None:
    log.warning(
        "Skipping the breakpoint at %s, because the worker is not in the foreground of a terminal",
        f"{frame.f_code.co_filename}:{frame.f_lineno}" if frame else "an unknown line",
        extra={"action": "breakpoint_skipped"},
    )
