"""Which of the system's signals does a worker heed, and until when?"""

from __future__ import annotations

import _signal
import atexit
import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any

React = Callable[..., Any]

STOPPING = (signal.SIGTERM, signal.SIGINT)

_reactions: dict[signal.Signals, React] = {}


@contextlib.contextmanager
def handle_signals(react: React, *, wakes: int = -1) -> Iterator[None]:
    """Have SIGTERM and SIGINT call `react` meanwhile, and write to the descriptor `wakes`.

    Python calls `react` between two steps of the main thread. A signal that comes just
    before that thread begins to wait does not end the wait: what is written does.
    """
    if not _is_main_thread():
        yield  # the program around us has the main thread, and the signals
        return
    previous = {number: signal.signal(number, react) for number in STOPPING}
    woken_before = signal.set_wakeup_fd(wakes, warn_on_full_buffer=False)
    # The program that has started us may have blocked them: they would never arrive.
    blocked_before = signal.pthread_sigmask(signal.SIG_UNBLOCK, STOPPING)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked_before)
        signal.set_wakeup_fd(woken_before)
        for number, handler in previous.items():
            signal.signal(number, handler)


def handle_signals_until_exit(react: React) -> None:
    """Have SIGTERM and SIGINT call `react` as long as this program runs, and do nothing while
    the interpreter ends: that takes its time, and all has been done."""
    if _is_main_thread():
        for number in STOPPING:
            signal.signal(number, react)
        atexit.register(_ignore_signals)


def _ignore_signals() -> None:
    for number in STOPPING:
        signal.signal(number, signal.SIG_IGN)


# Beside handlers --------------------------------------------------------------------------
#
# They run in the main thread, where they may catch signals. Some do without knowing: an event
# loop of their own that was told of a signal leaves the system's default behind, by which the
# next SIGTERM would end the process in the middle of another message.


def react_to(number: signal.Signals, react: React) -> None:
    """Have a signal call `react` from now on, also after handlers that have caught it."""
    pid = os.getpid()

    def react_unless_forked(*arguments: object) -> None:
        if os.getpid() == pid:
            react(*arguments)
        else:  # forked by C code, which does not run Python's fork hooks
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.signal(signal.SIGINT, signal.default_int_handler)
            signal.raise_signal(number)

    _reactions[number] = react_unless_forked
    signal.signal(number, react_unless_forked)


def restore_reactions() -> None:
    """Take back the signals that a handler, which is over now, has made its own."""
    for number, react in _reactions.items():
        # The module `signal` would make a member of an enumeration, which takes longer than many
        # a handler.
        if _signal.getsignal(number) is not react and _is_main_thread():
            signal.signal(number, react)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
