"""Enforce handler timeouts and lease deadlines from within a worker process.

If no thread can run, because a handler holds the GIL, the pulse stops and the supervisor takes
over. See `supervisor.hang_detection`.
"""

from __future__ import annotations

import faulthandler
import logging
import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from groupqueue.common.service_threads import ServiceThread, mark_busy
from groupqueue.worker import timeouts

if TYPE_CHECKING:  # The supervisor imports this module, and doesn't need these.
    from groupqueue.worker.call import HandlerCall
    from groupqueue.worker.execution.event_loop import EventLoop
    from groupqueue.worker.lease_table import LeaseTable

log = logging.getLogger("groupqueue.worker")

TICK_SECONDS, PULSE_SECONDS = 0.1, 0.25
# How long an async handler has before it is cancelled, how long its threads then have to end, and
# how long other handlers have to finish before a restart.
GRACE_SECONDS = 10.0
# A process that is silent for this long can't enforce its own timeouts.
UNRESPONSIVE_SECONDS = 2.0


class Watchdog(ServiceThread):
    """Reports calls that pass their deadline, and cancels them or restarts the process.

    Their leases are renewed throughout, so that no other message of the group starts meanwhile.
    """

    def __init__(
        self,
        table: LeaseTable,
        loop: EventLoop,
        *,
        restart: Callable[[float], None],
        exit_now: Callable[[], None],
        expire_leases: Callable[[], float],
    ) -> None:
        """Initialise the watchdog.

        `restart` drains the process within a number of seconds. `expire_leases` must not block, and
        returns the monotonic time at which the next lease expires.
        """
        super().__init__("groupqueue-watchdog")
        self.is_orphaned = False
        """Whether the supervisor has exited."""
        self._table = table
        self._loop = loop
        self._restart = restart
        self._exit_now = exit_now
        self._expire_leases = expire_leases
        self._is_restarting = False

    def run(self) -> None:
        """Check the running calls until the process exits."""
        # The pulse has its own thread, because reporting a timeout can be slow.
        ServiceThread("groupqueue-pulse", self._pulse).start()
        while True:
            mark_busy()
            try:
                self.check(time.monotonic())
            except Exception:
                log.exception("Unexpected error in the watchdog", extra={"action": "pump_failed"})
            time.sleep(TICK_SECONDS)

    def check(self, now: float) -> None:
        """Take the next step for each call that has passed its deadline."""
        overdue = [call for call in list(self._table.running) if now > call.deadline]
        for call in overdue:
            if call.timeout is None:
                self._report(call)
            if not call.handler.is_async or now > call.deadline + 2 * GRACE_SECONDS:
                if not self._is_restarting:
                    self._is_restarting = True
                    self._restart(GRACE_SECONDS)
            elif now > call.deadline + GRACE_SECONDS + self._loop.measure_lag(call):
                self._loop.cancel(call)
        stuck = sum(len(call.leases) for call in overdue if call in self._table.running)
        if self._is_restarting and stuck and stuck == len(self._table):
            self._exit_now()

    def take_over(self) -> None:
        """Enforce timeouts without the supervisor, even if a handler keeps the GIL from now on."""
        self.is_orphaned = True
        deadlines = [call.deadline for call in list(self._table.running)]
        _arm_exit(min(deadlines, default=math.inf) - time.monotonic())

    def _pulse(self) -> None:
        while True:
            mark_busy()
            self._table.board.pulse()
            if self.is_orphaned:
                self.take_over()
            seconds = PULSE_SECONDS
            try:
                seconds = min(seconds, self._expire_leases() - time.monotonic())
            except Exception:
                log.exception("Unexpected error in the watchdog", extra={"action": "pump_failed"})
            time.sleep(max(seconds, 0))

    def _report(self, call: HandlerCall) -> None:
        if call.handler.is_async:
            frames = self._loop.get_stack_reader()(call)
            next_step = f"cancelling it unless it ends within {GRACE_SECONDS:g} s"
        else:
            frames = timeouts.get_thread_stack(call.thread)
            next_step = "restarting the process after giving the other handlers time to finish"
        entries = [self._table.board.read(held.slot) for held in call.leases]
        entries[0] = entries[0]._replace(message_id=call.deliveries[0].id)
        if call in self._table.running:  # Otherwise the slots may already show other leases.
            call.timeout = error = timeouts.describe(entries, frames)
            timeouts.report(error, call.queue.name, entries[0], frames, next_step)


def _arm_exit(seconds_left: float) -> None:
    """Exit if the pulse stops after a deadline. The timer doesn't need the GIL."""
    if seconds_left == math.inf:
        faulthandler.cancel_dump_traceback_later()
    else:
        seconds = max(seconds_left, 0) + GRACE_SECONDS
        faulthandler.dump_traceback_later(seconds, exit=True, file=2)
