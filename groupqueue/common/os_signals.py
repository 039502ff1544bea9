"""Install and restore a worker's handlers for the signals that stop it."""

from __future__ import annotations

import _signal
import atexit
import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any

from groupqueue.common.system import system

SignalHandler = Callable[..., Any]

DUPLICATE_SIGTERM_SECONDS = 0.5

_ALL_SIGNALS = _signal.valid_signals()
_installed: dict[signal.Signals, SignalHandler] = {}


@contextlib.contextmanager
def handle_signals(callback: SignalHandler, *, wakeup_fd: int = -1) -> Iterator[None]:
    """Within the block, call `callback` and write to `wakeup_fd` on a stop signal.

    Python runs signal handlers between bytecodes in the main thread. If a signal arrives just
    before that thread blocks, the signal doesn't interrupt the wait, but the write to `wakeup_fd`
    does.
    """
    if not _is_main_thread():
        yield  # The host program owns the main thread and its signals.
        return
    previous = {signum: signal.signal(signum, callback) for signum in system.get_stop_signals()}
    previous_fd = signal.set_wakeup_fd(wakeup_fd, warn_on_full_buffer=False)
    try:
        with system.unblock_signals(system.get_stop_signals()):
            yield
    finally:
        signal.set_wakeup_fd(previous_fd)
        for signum, handler in previous.items():
            signal.signal(signum, handler)


def handle_signals_until_exit(callback: SignalHandler) -> None:
    """Call `callback` on a stop signal. Ignore these signals during interpreter shutdown.

    Shutdown can be slow, and there is nothing left to stop by then.
    """
    if _is_main_thread():
        for signum in system.get_stop_signals():
            signal.signal(signum, callback)
        atexit.register(_ignore_signals)


def is_duplicate_sigterm(seconds_since_first: float) -> bool:
    """Return whether a SIGTERM belongs to the same request to stop as the first signal.

    Wrappers such as `uv run` forward a signal even if it was sent to their whole process group.
    """
    return seconds_since_first < DUPLICATE_SIGTERM_SECONDS


def _ignore_signals() -> None:
    for signum in system.get_stop_signals():
        signal.signal(signum, signal.SIG_IGN)


# Protection from message handlers ---------------------------------------------------------
#
# Message handlers run in the main thread and can replace signal handlers, sometimes by accident:
# closing an event loop resets its signals to the default action. The next SIGTERM would then kill
# the process in the middle of another message.


def install_signal_handler(signum: signal.Signals, callback: SignalHandler) -> None:
    """Install an OS signal handler that will be restored if a message handler replaces it."""
    pid = os.getpid()

    def handle_unless_forked(*arguments: object) -> None:
        if os.getpid() == pid:
            callback(*arguments)
        else:
            # This process was forked by C code, which doesn't run Python's fork hooks. It isn't a
            # worker, so restore the default handlers and let them deal with the signal.
            for installed in _installed:
                signal.signal(installed, signal.SIG_DFL)
            signal.signal(signal.SIGINT, signal.default_int_handler)
            signal.raise_signal(signum)

    _installed[signum] = handle_unless_forked
    signal.signal(signum, handle_unless_forked)


def restore_signal_handlers() -> None:
    """Reinstall any signal handlers that a message handler replaced."""
    for signum, callback in _installed.items():
        # This is a hot path, and the public signal.getsignal() is slow because it tries to convert
        # its result to an enum.
        if _signal.getsignal(signum) is not callback and _is_main_thread():
            signal.signal(signum, callback)


def has_replaced_handlers() -> bool:
    """Return whether this thread's message handler has replaced any of the signal handlers."""
    return _is_main_thread() and any(
        signal.getsignal(signum) is not callback for signum, callback in _installed.items()
    )


def get_handlers() -> list[SignalHandler]:
    """Return the installed handlers that may run in this thread."""
    if not _is_main_thread():
        return []
    return [handler for handler in map(_signal.getsignal, _ALL_SIGNALS) if callable(handler)]


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
