"""Enforce handler timeouts and lease deadlines from within a worker process.

If no thread can run, because a handler holds the GIL, the pulse stops and the supervisor takes
over. See `supervisor.hang_detection`.
"""

from __future__ import annotations

import faulthandler
import logging
import math
import time
import traceback
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from groupqueue.worker import debugging, log_thread, timeouts
from groupqueue.worker.background_threads import PeriodicThread

if TYPE_CHECKING:  # The supervisor imports this module, and doesn't need these.
    from groupqueue.worker.call import HandlerCall
    from groupqueue.worker.execution.event_loop import EventLoop
    from groupqueue.worker.lease_table import LeaseTable

log = logging.getLogger("groupqueue.worker")

TICK_SECONDS, PULSE_SECONDS = 0.1, 0.25
# Without leases, the only thing to check is whether a leftover task is blocking the event loop.
IDLE_TICK_SECONDS = 1.0
# How long an async handler has before it is cancelled, how long its threads then have to end, and
# how long other handlers have to finish before a restart.
GRACE_SECONDS = 10.0
# A process that is silent for this long can't enforce its own timeouts.
UNRESPONSIVE_SECONDS = 2.0
# A check that is this late shows that the GIL was held or the process was suspended.
MIN_STALL_SECONDS = 0.1


class Watchdog(PeriodicThread):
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
        report: Callable[[dict[str, object]], None] = lambda _: None,
    ) -> None:
        """Initialise the watchdog.

        `restart` drains the process within a number of seconds. `expire_leases` must not block, and
        returns the monotonic time at which the next lease expires. `report` sends fields to the
        supervisor.
        """
        super().__init__(
            "watchdog",
            lambda: self.check(time.monotonic()),
            TICK_SECONDS,
            wait_if_idle=partial(table.wait_if_idle, IDLE_TICK_SECONDS),
        )
        self._table = table
        self._loop = loop
        self._restart = restart
        self._exit_now = exit_now
        self._expire_leases = expire_leases
        self._is_restarting = self._is_orphaned = False
        self._checked_at = math.inf
        self._report_status = report
        self._debugged: set[HandlerCall] = set()

    def start(self) -> None:
        """Check the running calls until the process exits."""
        # The pulse has its own thread, because reporting a timeout can be slow.
        PeriodicThread(
            "pulse", self._pulse, PULSE_SECONDS, wait_if_idle=self._table.wait_if_idle
        ).start()
        super().start()

    def check(self, now: float) -> None:
        """Take the next step for each call that has passed its deadline."""
        self._measure_stall()
        if self._exempt_debugged_calls():
            return
        overdue = [
            call
            for call in list(self._table.running)
            if now > call.deadline and now > _get_deadline(call)  # The first test is faster.
        ]
        for call in overdue:
            if call.timeout is None:
                self._report(call)
            if not call.handler.is_async or now > _get_deadline(call) + 2 * GRACE_SECONDS:
                if not self._is_restarting:
                    self._is_restarting = True
                    self._restart(GRACE_SECONDS)
            elif now > _get_deadline(call) + GRACE_SECONDS + self._loop.measure_lag(call):
                self._loop.cancel(call)
        self._loop.poll(now)
        if not self._is_restarting and self._is_loop_stuck(now):
            self._is_restarting = True
            self._restart(GRACE_SECONDS)
            log.error(
                "The event loop is blocked, so async handlers can't start; restarting the"
                " process\n%s",
                "".join(traceback.format_list(self._loop.get_stack())).rstrip(),
                extra={"action": "event_loop_blocked"},
            )
        stuck = sum(len(call.leases) for call in overdue if call in self._table.running)
        if self._is_restarting and stuck and stuck == len(self._table):
            self._exit_now()

    def take_over(self) -> None:
        """Enforce timeouts without the supervisor, even if a handler keeps the GIL from now on."""
        self._is_orphaned = True
        deadlines = [call.deadline for call in list(self._table.running)]
        _arm_exit(min(deadlines, default=math.inf) - time.monotonic())

    def _exempt_debugged_calls(self) -> bool:
        """While a debugger is active, remove all current timeouts and return True.

        The other calls may be waiting for the paused one, for example on the event loop.
        """
        is_active = debugging.is_active()
        if not is_active and not self._debugged:
            return False
        debugged = set(self._table.running)
        if is_active:
            for call in debugged:
                call.deadline = math.inf
            for owned in self._table.all():
                self._table.board.clear_deadline(owned.offset)
        else:
            debugged &= self._debugged
        if bool(debugged) != bool(self._debugged):
            self._report_status({"is_debugging": bool(debugged)})
        self._debugged = debugged
        return is_active

    def _measure_stall(self) -> None:
        now = time.monotonic()
        seconds = now - self._checked_at - TICK_SECONDS
        self._checked_at = now
        if seconds <= MIN_STALL_SECONDS:
            return
        for call in list(self._table.running):
            if call.started_at:
                call.stalled_seconds += min(seconds, now - call.started_at)
                call.is_delayed |= call.stalled_seconds > GRACE_SECONDS

    def _is_loop_stuck(self, now: float) -> bool:
        """Return whether a call has waited for the loop as long as it could have run in it."""
        waited = self._loop.blocked_seconds - 2 * GRACE_SECONDS
        return waited > 0 and any(
            min(waited, now - call.admitted_at) > (call.handler.timeout_for(call.queue) or math.inf)
            for call in list(self._table.running)
            if call.handler.is_async and not call.started_at
        )

    def _pulse(self) -> float:
        self._table.board.pulse()
        if self._is_orphaned:
            self.take_over()
        return self._expire_leases() - time.monotonic()

    def _report(self, call: HandlerCall) -> None:
        if call.handler.is_async:
            frames = self._loop.get_stack_reader()(call)
            next_step = f"cancelling it unless it ends within {GRACE_SECONDS:g} s"
        else:
            frames = timeouts.get_thread_stack(call.thread)
            next_step = "restarting the process after giving the other handlers time to finish"
        entries = [self._table.board.read(owned.offset) for owned in call.leases]
        entries[0] = entries[0]._replace(message_id=call.deliveries[0].id)
        if call in self._table.running:  # Otherwise the entries may already show other leases.
            call.timeout = error = timeouts.describe(entries, frames)
            queue = call.queue.name
            log_thread.call(partial(timeouts.report, error, queue, entries[0], frames, next_step))


def _get_deadline(call: HandlerCall) -> float:
    """Make up for stalls, but only to a limit, since the call may have caused them itself."""
    return call.deadline + min(call.stalled_seconds, GRACE_SECONDS)


def _arm_exit(seconds_left: float) -> None:
    """Exit if the pulse stops after a deadline. The timer doesn't need the GIL."""
    if seconds_left == math.inf:
        faulthandler.cancel_dump_traceback_later()
    else:
        seconds = max(seconds_left, 0) + GRACE_SECONDS
        faulthandler.dump_traceback_later(seconds, exit=True, file=2)
