"""Run an extra process for quarantined messages, for as long as there are any.

There is only one, because suspects that ran side by side could exhaust the memory together, and a
kill would then prove nothing about either.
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
        """The number of messages that were quarantined since a process was last started."""
        self.holder: ChildProcess | None = None
        """The isolation process, while it has reserved the worker."""
        self._children = children
        self._options = options
        self._reaper = reaper
        self._start = start
        self._send = send
        self._has_run = False

    def step(self) -> None:
        """Start the process if it is needed, and begin or end its reservation."""
        children = self._children
        children[:] = [
            child for child in children if not (child.options.is_isolated and child.is_done)
        ]
        isolated = next((child for child in children if child.options.is_isolated), None)
        self._update_reservation(isolated)
        if isolated:
            return  # It may exit without seeing the latest requests, so they are kept.
        if self.requests:
            self._start_isolated()
        elif self._has_run and all(child.is_done for child in children):
            self._has_run = False
            for child in children:  # With --burst, the groups' later messages are still due.
                if child.status.get("reason") == "burst":
                    child.is_done = False
                    self._start(child)

    def _start_isolated(self) -> None:
        options = replace(self._options, is_isolated=True, burst=True, concurrency=1, batch=None)
        if options.max_messages:
            # The claims that quarantined these messages have counted towards --max-messages.
            options = replace(options, max_messages=self.requests)
        self.requests = 0
        self._has_run = True
        child = ChildProcess(options.processes, options)
        self._children.append(child)
        self._start(child)

    def _update_reservation(self, isolated: ChildProcess | None) -> None:
        if self.holder:
            self._expire_reservation(self.holder)
        if isolated and isolated.process and isolated.status.get("reservation"):
            self.holder = isolated
            self._reserve(isolated)
        else:
            self.holder = None
            self._resume_others()

    def _expire_reservation(self, holder: ChildProcess) -> None:
        reserved_until = holder.status.get("reserved_until")
        is_over = reserved_until and time.monotonic() >= reserved_until
        # Before the others return, Redis must know that a crash is no longer proof.
        if is_over and self._reaper.record_ending(holder, blame.UNKNOWN):
            holder.status.update(reservation=0, reserved_until=None)

    def _reserve(self, holder: ChildProcess) -> None:
        """Stop the other processes, and tell the holder once they have exited."""
        running = [child for child in self._children if child.process and child is not holder]
        for child in running:
            if not child.is_suspended:
                child.is_suspended = True
                self._send(child, "drain")
        if running or holder.status["reserved_until"]:
            return
        seconds = holder.status["reservation"]
        log.warning(
            "A quarantined message may have killed its whole worker; running nothing else for"
            " up to %.0f seconds",
            seconds,
            extra={"action": "worker_reserved", "pause_seconds": seconds},
        )
        holder.status["reserved_until"] = time.monotonic() + seconds
        self._send(holder, "reserved")

    def _resume_others(self) -> None:
        for child in self._children:
            if child.is_suspended and child.is_done:
                child.is_suspended = False
                child.is_done = False
                self._start(child)
