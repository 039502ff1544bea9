"""What does a worker process tell its supervisor every second, so that probes can be answered?"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.leases import LeaseRenewer

PULSE_SECONDS = 1.0
# For each queue: its server may keep a thread waiting.
LONGEST_STANDSTILL_SECONDS = 60.0


class LivenessReporter(threading.Thread):
    """Says again and again whether the threads of this process move, and whether it claims.

    That it speaks at all tells that no handler keeps the interpreter to itself.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        renewer: LeaseRenewer,
        report: Callable[[dict[str, object]], None],
    ) -> None:
        super().__init__(name="groupqueue-liveness", daemon=True)
        self._pump = dispatcher
        self._keeper = renewer
        self._report = report

    def run(self) -> None:
        """Tell for as long as the process lives."""
        while True:
            running = self._keeper.running()[:1]
            longest = [(each.queue, each.topic, round(seconds, 3)) for each, seconds in running]
            self._report(
                {"trouble": self._trouble(), "hindrance": self._hindrance(), "longest": longest}
            )
            time.sleep(PULSE_SECONDS)

    def _trouble(self) -> str:
        """Say which thread does not move, if any."""
        now = time.monotonic()
        moved = {"pump": self._pump.moved_at, "lease keeper": self._keeper.moved_at}
        for name, moved_at in moved.items():
            if now - moved_at > LONGEST_STANDSTILL_SECONDS * len(self._pump.rounds):
                return f"its {name} has stood still for {now - moved_at:.0f} seconds"
        return ""

    def _hindrance(self) -> str:
        """Say why this process neither claims nor waits to claim, if so."""
        if self._pump.stop_reason:
            return f"leaving: {self._pump.stop_reason}"
        away = [
            f"{name} (shard {client.shard})" if len(queue.active) > 1 else name
            for name, queue in self._pump.rounds.items()
            for client in queue.active
            if client.is_away or not client.is_reached
        ]
        return f"has no answer from the server of {', '.join(away)}" if away else ""
