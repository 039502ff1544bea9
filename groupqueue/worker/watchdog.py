"""Enforce handler timeouts and lease deadlines from within a worker process.

When a call passes its deadline, its timeout is reported. A thread can't be killed, so a sync call
then makes the process restart. An async call is cancelled after one grace period, and only makes
the process restart if it is still running after a second one.

A *stall* is a period in which the watchdog couldn't run, because a handler held the GIL or the
process was suspended. The running calls' deadlines are extended to make up for it.

The *pulse* is a timestamp that the process keeps updating on its scoreboard. If a stall doesn't
end, the pulse stops and the supervisor enforces the timeouts. See `supervisor.hang_detection`.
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

TICK_SECONDS = 0.1
PULSE_SECONDS = 0.25
# Without leases, the only thing to check is whether a leftover task is blocking the event loop.
IDLE_TICK_SECONDS = 1.0
# How long an async handler has before it is cancelled, how long its threads then have to end, and
# how long other handlers have to finish before a restart.
GRACE_SECONDS = 10.0
# A process that is silent for this long can't enforce its own timeouts.
UNRESPONSIVE_SECONDS = 2.0
# A check that is this late shows that the GIL was held or the process was suspended.
MIN_STALL_SECONDS = 0.1

_STDERR = 2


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
        on_check: Callable[[list[HandlerCall]], None] | None = None,
    ) -> None:
        """Initialise the watchdog.

        `restart` drains the process within a number of seconds. `expire_leases` must not block, and
        returns the monotonic time at which the next lease expires. `report` sends fields to the
        supervisor. `on_check` receives the running calls that aren't being debugged.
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
        self._report_status = report
        self._on_check = on_check
        self._is_restarting = False
        self._is_orphaned = False
        """Whether the supervisor has exited."""
        self._checked_at = math.inf
        """The monotonic time of the last check. Infinite at first, so that no stall is measured."""
        self._debugged: set[HandlerCall] = set()
        """The running calls whose timeouts were removed because a debugger was active."""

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
        if debugging.is_active():
            self._remove_timeouts()
            return
        if self._debugged:  # Forget the debugged calls that have ended.
            self._set_debugged(self._debugged & set(self._table.running))

        overdue = [
            call
            for call in list(self._table.running)
            # The first test is implied by the second, but is faster.
            if now > call.deadline and now > _get_extended_deadline(call)
        ]
        for call in overdue:
            self._enforce_timeout(call, now)
        self._check_event_loop(now)
        if self._is_restarting and self._are_all_leases_stuck(overdue):
            self._exit_now()  # There is no other handler to wait for.
        if self._on_check:
            self._on_check(
                [call for call in list(self._table.running) if call not in self._debugged]
            )

    def take_over(self) -> None:
        """Enforce timeouts without the supervisor, even if a handler keeps the GIL from now on."""
        self._is_orphaned = True
        self._reset_exit_timer()

    def _reset_exit_timer(self) -> None:
        """Set a timer that ends the process one grace period after the earliest deadline.

        Each pulse resets the timer, so it only fires if the pulse stops. This uses faulthandler's
        timer, because that doesn't need the GIL.
        """
        deadline = min((call.deadline for call in list(self._table.running)), default=math.inf)
        if deadline == math.inf:
            faulthandler.cancel_dump_traceback_later()
            return
        seconds_left = max(deadline - time.monotonic(), 0)
        faulthandler.dump_traceback_later(seconds_left + GRACE_SECONDS, exit=True, file=_STDERR)

    def _enforce_timeout(self, call: HandlerCall, now: float) -> None:
        """Report an overdue call once, and cancel it or restart the process when that is due."""
        if call.timeout is None:  # Reporting sets this to the call's HandlerTimeout.
            was_running = self._report_timeout(call)
            if not was_running:
                return
        if not call.handler.is_async:
            self._restart_once()
            return
        cancel_at = _get_extended_deadline(call) + GRACE_SECONDS
        restart_at = cancel_at + GRACE_SECONDS
        if now > restart_at:
            self._restart_once()
            return
        # The grace period doesn't include the time for which other tasks have blocked the loop.
        lag_seconds = self._loop.measure_lag(call)
        if now > cancel_at + lag_seconds:
            self._loop.cancel(call)

    def _check_event_loop(self, now: float) -> None:
        """Measure how long the loop has been blocked, and restart the process if it is stuck."""
        self._loop.poll(now)
        if not self._is_restarting and self._is_loop_stuck(now):
            self._restart_once()
            log.error(
                "The event loop is blocked, so async handlers can't start; restarting the"
                " process\n%s",
                "".join(traceback.format_list(self._loop.get_stack())).rstrip(),
                extra={"action": "event_loop_blocked"},
            )

    def _restart_once(self) -> None:
        if not self._is_restarting:
            self._is_restarting = True
            self._restart(GRACE_SECONDS)

    def _are_all_leases_stuck(self, overdue: list[HandlerCall]) -> bool:
        """Return whether the process has leases, and all belong to overdue, running calls."""
        stuck_leases = sum(len(call.leases) for call in overdue if not self._has_ended(call))
        return stuck_leases > 0 and stuck_leases == len(self._table)

    def _has_ended(self, call: HandlerCall) -> bool:
        """Return whether a call has ended since it was found to be overdue."""
        # With --batch, an ended call stays in `running`, without a deadline, until the next starts.
        return call not in self._table.running or call.deadline == math.inf

    def _remove_timeouts(self) -> None:
        """Remove the timeouts of all current calls, because a debugger is active.

        Calls that aren't being debugged may be waiting for one that is, as on the event loop.
        """
        running = set(self._table.running)
        for call in running:
            call.deadline = math.inf
        for owned in self._table.all():
            self._table.scoreboard.clear_deadline(owned.offset)
        self._set_debugged(running)

    def _set_debugged(self, calls: set[HandlerCall]) -> None:
        """Record the debugged calls, and tell the supervisor when debugging begins or ends."""
        was_debugging = bool(self._debugged)
        is_debugging = bool(calls)
        if is_debugging != was_debugging:
            self._report_status({"is_debugging": is_debugging})
        self._debugged = calls

    def _measure_stall(self) -> None:
        """If this check is late, add the delay to the time that each running call has lost."""
        now = time.monotonic()
        late_seconds = now - self._checked_at - TICK_SECONDS
        self._checked_at = now
        if late_seconds <= MIN_STALL_SECONDS:
            return
        for call in list(self._table.running):
            if not call.started_at:
                continue
            call.stalled_seconds += min(late_seconds, now - call.started_at)
            # A deadline isn't extended beyond this, so a timeout may not be the call's fault.
            if call.stalled_seconds > GRACE_SECONDS:
                call.is_delayed = True

    def _is_loop_stuck(self, now: float) -> bool:
        """Return whether a blocked event loop has kept a call waiting for longer than its timeout.

        A call has no deadline until it starts, so it could otherwise wait forever.
        """
        # Don't count the first two grace periods, which a running async call would get too.
        excess_seconds = self._loop.blocked_seconds - 2 * GRACE_SECONDS
        if excess_seconds <= 0:
            return False
        for call in list(self._table.running):
            if call.handler.is_async and not call.started_at:
                # The call may have been admitted after the loop became blocked.
                waited_seconds = min(excess_seconds, now - call.admitted_at)
                timeout_seconds = call.handler.timeout_for(call.queue)
                if timeout_seconds and waited_seconds > timeout_seconds:
                    return True
        return False

    def _pulse(self) -> float:
        """Pulse, mark expired leases as lost, and return the seconds until the next expiry."""
        self._table.scoreboard.pulse()
        if self._is_orphaned:
            self._reset_exit_timer()
        next_expiry = self._expire_leases()
        return next_expiry - time.monotonic()

    def _report_timeout(self, call: HandlerCall) -> bool:
        """Set `call.timeout` to an error that shows where the call hangs, and log the error.

        Return False, and report nothing, if the call ends while its stack is being read.
        """
        if call.handler.is_async:
            read_stack = self._loop.get_stack_reader()
            frames = read_stack(call)
            next_step = f"cancelling it unless it ends within {GRACE_SECONDS:g} s"
        else:
            frames = timeouts.get_thread_stack(call.thread)
            next_step = "restarting the process after giving other calls time to finish"
        entries = [self._table.scoreboard.read(owned.offset) for owned in call.leases]
        # The scoreboard names a lease's first message, but with --batch a later one may be running.
        entries[0] = entries[0]._replace(message_id=call.deliveries[0].id)
        if self._has_ended(call):
            return False  # The entries may already describe other messages.
        error = timeouts.describe(entries, frames)
        call.timeout = error
        queue = call.queue.name
        report = partial(timeouts.report, error, queue, entries[0], frames, next_step)
        log_thread.call(partial(report, delivery=call.deliveries[0]))
        return True


def _get_extended_deadline(call: HandlerCall) -> float:
    """Extend a deadline by the call's stalls, but only to a limit, as it may have caused them."""
    return call.deadline + min(call.stalled_seconds, GRACE_SECONDS)
