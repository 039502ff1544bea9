"""Run one extra process for quarantined messages, for as long as there are any."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.supervisor.process_slot import ProcessSlot


class Isolation:
    """Adds the isolation process to `slots` on demand, and removes it once it has finished."""

    def __init__(
        self, slots: list[ProcessSlot], options: WorkerOptions, start: Callable[[ProcessSlot], None]
    ) -> None:
        self.requests = 0
        """The number of messages that were quarantined since the process was last started."""
        self._slots = slots
        self._options = options
        self._start = start
        self._has_run = False

    def step(self) -> None:
        """Start the process if it is needed. One that is running may miss the latest requests."""
        slots, options = self._slots, self._options
        slots[:] = [slot for slot in slots if not (slot.options.is_isolated and slot.is_done)]
        if any(slot.options.is_isolated for slot in slots):
            return
        if self.requests:
            # The claims that quarantined these messages have counted towards --max-messages.
            limit = options.max_messages and self.requests
            options = replace(
                options, is_isolated=True, burst=True, concurrency=1, batch=None, max_messages=limit
            )
            self.requests, self._has_run = 0, True
            slots.append(ProcessSlot(options.processes, options))
            self._start(slots[-1])
        elif self._has_run and all(slot.is_done for slot in slots):
            self._has_run = False
            for slot in slots:  # With --burst, the groups' later messages are still due.
                if slot.status.get("reason") == "burst":
                    slot.is_done = False
                    self._start(slot)
