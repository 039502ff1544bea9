"""Send Django signals in the background for threads that must not block."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from django.dispatch import Signal

from groupqueue import signals
from groupqueue.common.service_threads import mark_busy, mark_idle
from groupqueue.worker.background_threads import CallQueue
from groupqueue.worker.execution.database_connections import clean_used_connections

log = logging.getLogger("groupqueue.worker")


class SignalThread(CallQueue):
    """Runs signal receivers and other project code, in the order they were queued."""

    def __init__(self) -> None:
        super().__init__("groupqueue-signals", _run)

    def send_signal(self, signal: Signal, sender: object, **arguments: Any) -> None:
        """Queue a signal and return immediately."""
        self.put(partial(signals.send, signal, sender, **arguments))


def _run(function: Callable[[], object]) -> None:
    mark_busy()
    clean_used_connections()
    try:
        function()
    except BaseException:  # Even SystemExit must not prevent later signals.
        log.exception("Signal receiver failed", extra={"action": "signal_receiver_failed"})
    clean_used_connections()
    mark_idle()
