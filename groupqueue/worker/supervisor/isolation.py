"""Run one extra process for quarantined messages, for as long as there are any."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.supervisor.child_process import ChildProcess


class Isolation:
    """Adds the isolation process to `children` on demand, and removes it once it has finished."""

    def __init__(
        self,
        children: list[ChildProcess],
        options: WorkerOptions,
        start: Callable[[ChildProcess], None],
    ) -> None:
        self.requests = 0
        """The number of messages that were quarantined since the process was last started."""
        self._children = children
        self._options = options
        self._start = start
        self._has_run = False

    def step(self) -> None:
        """Start the process if it is needed. One that is running may miss the latest requests."""
        children, options = self._children, self._options
        children[:] = [
            child for child in children if not (child.options.is_isolated and child.is_done)
        ]
        if any(child.options.is_isolated for child in children):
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
