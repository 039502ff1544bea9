"""Send Django signals in the background for threads that must not block."""

from __future__ import annotations

import logging
import threading
from queue import SimpleQueue
from typing import Any

from django.dispatch import Signal

from groupqueue import signals
from groupqueue.common.service_threads import ServiceThread, mark_busy, mark_idle
from groupqueue.worker.execution.database_connections import clean_connections

log = logging.getLogger("groupqueue.worker")


class SignalThread:
    """Calls signal receivers in a dedicated thread, in the order the signals were sent."""

    def __init__(self) -> None:
        self._pending: SimpleQueue[tuple[Signal, object, dict[str, Any]] | threading.Event] = (
            SimpleQueue()
        )
        self._thread: threading.Thread | None = None
        self._start_lock = threading.Lock()

    def send_signal(self, signal: Signal, sender: object, **arguments: Any) -> None:
        """Queue a signal and return immediately."""
        self._pending.put((signal, sender, arguments))
        with self._start_lock:
            if self._thread is None:
                thread = ServiceThread("groupqueue-signals", self._run)
                thread.start()
                self._thread = thread

    def flush(self, seconds: float) -> None:
        """Wait for the queued signals to be sent, with a timeout in case a receiver hangs."""
        if self._thread is None:
            return
        flushed = threading.Event()
        self._pending.put(flushed)
        flushed.wait(seconds)

    def _run(self) -> None:
        while True:
            mark_idle()
            item = self._pending.get()
            mark_busy()
            if isinstance(item, threading.Event):
                item.set()
                continue
            signal, sender, arguments = item
            clean_connections()
            try:
                signals.send(signal, sender, **arguments)
            except BaseException:  # Even SystemExit must not prevent later signals.
                log.exception("Signal receiver failed", extra={"action": "signal_receiver_failed"})
            clean_connections()
