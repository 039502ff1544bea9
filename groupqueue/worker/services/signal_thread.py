"""Send Django signals in the background for threads that must not block."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any

from django.dispatch import Signal

from groupqueue import signals
from groupqueue.common.service_threads import ServiceThread, mark_busy, mark_idle
from groupqueue.worker.execution.database_connections import clean_used_connections

log = logging.getLogger("groupqueue.worker")


class SignalThread:
    """Calls signal receivers in a dedicated thread, in the order the signals were sent."""

    def __init__(self) -> None:
        self._pending: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._start_lock = threading.Lock()

    def send_signal(self, signal: Signal, sender: object, **arguments: Any) -> None:
        """Queue a signal and return immediately."""
        self.defer(partial(signals.send, signal, sender, **arguments))

    def defer(self, function: Callable[[], None]) -> None:
        """Queue a function that runs project code, and return immediately."""
        self._pending.put(function)
        with self._start_lock:
            if self._thread is None:
                thread = ServiceThread("groupqueue-signals", self._run)
                thread.start()
                self._thread = thread

    def flush(self, seconds: float | None = None) -> None:
        """Wait for the queued signals to be sent. `seconds` limits the wait for slow receivers."""
        if self._thread is None:
            return
        flushed = threading.Event()
        self._pending.put(flushed.set)
        flushed.wait(seconds)

    def _run(self) -> None:
        while True:
            mark_idle()
            function = self._pending.get()
            mark_busy()
            clean_used_connections()
            try:
                function()
            except BaseException:  # Even SystemExit must not prevent later signals.
                log.exception("Signal receiver failed", extra={"action": "signal_receiver_failed"})
            clean_used_connections()
