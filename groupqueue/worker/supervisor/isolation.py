"""Run an extra process for quarantined messages, for as long as there are any.

A worker has only one isolation process, because messages that ran side by side could exhaust the
memory together, and a kill would then prove nothing about either message.

If a message may have killed its whole worker, the isolation process *reserves* the worker:

1. The isolation process reports how many seconds it needs, and becomes the *holder*.
2. The supervisor suspends the other processes. Once they have exited, it replies "reserved".
3. The holder runs the message. If the worker dies now, the message is proven to be the cause.
4. The other processes resume when the time is up, or the holder exits or reports 0 seconds.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import replace

from groupqueue.worker import blame
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.supervisor.child_process import ChildProcess
from groupqueue.worker.supervisor.lease_reaper import Reaper

log = logging.getLogger("groupqueue.worker")


class Isolation:
    """Adds the isolation process to `children` on demand, and removes it once it has finished.

    It can reserve the worker, in which case the other processes are stopped meanwhile.
    """

    def __init__(
        self,
        children: list[ChildProcess],
        options: WorkerOptions,
        reaper: Reaper,
        *,
        start: Callable[[ChildProcess], None],
        send: Callable[[ChildProcess, str], None],
    ) -> None:
        self.requests = 0
        """The number of messages that were quarantined since an isolation process last started."""
        self.holder: ChildProcess | None = None
        """The isolation process, while it has reserved the worker."""
        self._children = children
        self._options = options
        self._reaper = reaper
        self._start = start
        self._send = send
        self._has_run = False
        """Whether an isolation process has started since the last call to `_resume_burst`."""

    def step(self) -> None:
        """Start the isolation process if it is needed, and begin or end its reservation."""
        isolated = next((child for child in self._children if child.options.is_isolated), None)
        if isolated and isolated.is_done:
            self._children.remove(isolated)
            isolated = None
        self._update_reservation(isolated)
        if isolated:
            return  # Keep the requests, because the process may exit without seeing their messages.
        if self.requests:
            self._start_isolated()
        elif self._has_run and all(child.is_done for child in self._children):
            self._resume_burst()

    def _resume_burst(self) -> None:
        """Restart the processes that ran out of work under --burst.

        The messages that were waiting behind a quarantined message have since become due.
        """
        self._has_run = False
        for child in self._children:
            if child.status.stop_reason == "burst":
                child.is_done = False
                self._start(child)

    def _start_isolated(self) -> None:
        options = replace(self._options, is_isolated=True, burst=True, concurrency=1, batch=None)
        if options.max_messages:
            # The claims that quarantined these messages have counted towards --max-messages.
            options = replace(options, max_messages=self.requests)
        self.requests = 0
        self._has_run = True
        child = ChildProcess(number=options.processes, options=options)  # After the regular ones.
        self._children.append(child)
        self._start(child)

    def _update_reservation(self, isolated: ChildProcess | None) -> None:
        """Keep the other processes stopped for as long as the isolation process requests it."""
        if self.holder:
            self._expire_reservation(self.holder)
        if isolated and isolated.process and isolated.status.reservation_seconds:
            self.holder = isolated
            self._reserve(isolated)
        else:
            self.holder = None
            self._resume_others()

    def _expire_reservation(self, holder: ChildProcess) -> None:
        """End the reservation if its time is up."""
        status = holder.status
        if status.reserved_until is None or time.monotonic() < status.reserved_until:
            return
        # Once other processes run again, the worker's death no longer proves anything about the
        # holder's message. Redis must know that first. It is stored in the background, so the
        # reservation lasts until a later call to `step` finds it stored.
        is_recorded = self._reaper.record_ending(holder, blame.UNKNOWN)
        if is_recorded:
            status.reservation_seconds = 0.0
            status.reserved_until = None

    def _reserve(self, holder: ChildProcess) -> None:
        """Stop the other processes, and tell the holder once they have exited."""
        running = [child for child in self._children if child.process and child is not holder]
        for child in running:
            if not child.is_suspended:
                child.is_suspended = True
                self._send(child, "drain")
        is_already_granted = holder.status.reserved_until is not None
        if running or is_already_granted:
            return
        seconds = holder.status.reservation_seconds
        log.warning(
            "A quarantined message may have killed its whole worker; running nothing else for"
            " up to %.0f seconds",
            seconds,
            extra={"action": "worker_reserved", "pause_seconds": seconds},
        )
        holder.status.reserved_until = time.monotonic() + seconds
        self._send(holder, "reserved")

    def _resume_others(self) -> None:
        """Restart the suspended processes. Any that is still draining waits for a later step."""
        for child in self._children:
            if child.is_suspended and child.is_done:
                child.is_suspended = False
                child.is_done = False
                self._start(child)
