"""Run extra processes for quarantined messages, for as long as there are any."""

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

MAX_PROCESSES = 4
# Another process starts if each of the others has spent this long on its current message.
BUSY_SECONDS = 5.0


class Isolation:
    """Adds isolation processes to `children` on demand, and removes them once they have finished.

    One of them can reserve the worker, in which case the other processes are stopped meanwhile.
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
        """The process that has reserved the worker."""
        self._children = children
        self._options = options
        self._reaper = reaper
        self._start = start
        self._send = send
        self._has_run = False

    def step(self) -> None:
        """Start a process if one is needed. Those that are running may miss the latest requests."""
        children, options = self._children, self._options
        children[:] = [
            child for child in children if not (child.options.is_isolated and child.is_done)
        ]
        isolated = [child for child in children if child.options.is_isolated]
        self._update_reservation(isolated)
        if self.holder or len(isolated) >= MAX_PROCESSES or not all(map(_is_busy, isolated)):
            return
        if self.requests:
            # The claims that quarantined these messages have counted towards --max-messages.
            limit = options.max_messages and self.requests
            options = replace(
                options, is_isolated=True, burst=True, concurrency=1, batch=None, max_messages=limit
            )
            self.requests, self._has_run = 0, True
            children.append(ChildProcess(options.processes, options))
            self._start(children[-1])
        elif self._has_run and all(child.is_done for child in children):
            self._has_run = False
            for child in children:  # With --burst, the groups' later messages are still due.
                if child.status.get("reason") == "burst":
                    child.is_done = False
                    self._start(child)

    def _update_reservation(self, isolated: list[ChildProcess]) -> None:
        now = time.monotonic()
        if holder := self.holder:
            is_over = now >= (holder.status.get("reserved_until") or now + 1)
            if is_over and self._reaper.record_ending(holder, blame.UNKNOWN):
                holder.status.update(reservation=0, reserved_until=None)
            if not _wants_reservation(holder):
                self.holder = None
        holder = self.holder = self.holder or next(filter(_wants_reservation, isolated), None)
        others = [child for child in self._children if child is not holder]
        for child in others:
            if holder and child.process and not child.is_suspended:
                child.is_suspended = True
                self._send(child, "drain")
            elif not holder and child.is_suspended and child.is_done:
                child.is_suspended = child.is_done = False
                self._start(child)
        if holder and not holder.status["reserved_until"] and not any(c.process for c in others):
            seconds = holder.status["reservation"]
            log.warning(
                "A quarantined message may have killed its whole worker; running nothing else for"
                " up to %.0f seconds",
                seconds,
                extra={"action": "worker_reserved", "pause_seconds": seconds},
            )
            holder.status["reserved_until"] = now + seconds
            self._send(holder, "reserved")


def _wants_reservation(child: ChildProcess) -> bool:
    return bool(child.process and child.status.get("reservation") and not child.is_suspended)


def _is_busy(child: ChildProcess) -> bool:
    entries = child.board.read_all() if child.board else ()
    return any(0 < entry.started_at < time.monotonic() - BUSY_SECONDS for entry in entries)
