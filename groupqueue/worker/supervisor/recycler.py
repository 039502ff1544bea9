"""Replace worker processes that have reached a limit or lack handlers, one at a time.

A process that has reached a limit stops claiming and reports the reason. The supervisor either
*retires* it, which makes it drain while its *replacement* starts, or *defers* that, which makes it
claim again until its turn comes. The process's side is in `process_limits`.

A process with a stray event loop drains even if it is deferred, and is replaced when it exits.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from groupqueue.worker.supervisor.child_process import ChildProcess

log = logging.getLogger("groupqueue.worker")

BASE_IMPORT_RETRY_SECONDS = 2.0
MAX_IMPORT_RETRY_SECONDS = 60.0


class Recycler:
    """Replaces worker processes that ask to be recycled.

    Each replacement process is added to `children`.
    """

    def __init__(
        self,
        children: list[ChildProcess],
        *,
        start: Callable[[ChildProcess], None],
        send: Callable[[ChildProcess, str], None],
    ) -> None:
        self._children = children
        self._start = start
        self._send = send
        self._has_warned = False

    def step(self) -> None:
        """Recycle the oldest process that has reached a limit, if possible.

        Any other process that has reached a limit has to wait until it can be replaced.
        """
        # Change the list in place, because the supervisor shares it.
        self._children[:] = [
            child for child in self._children if not (child.is_retiring and child.is_done)
        ]
        for child in list(self._children):  # Retiring a child adds its replacement.
            _schedule_import_retry(child)
            if child.process and child.status.recycle_reason and not child.is_retiring:
                self._retire_or_defer(child, child.process.pid)

    def replace(self, child: ChildProcess) -> None:
        """Start the replacement for a draining process, unless it has already been started."""
        if child.is_replaced:
            return
        child.is_replaced = True
        replacement = ChildProcess(child.number, child.options, is_replacement=True)
        if child.unimported:
            replacement.unimported = child.unimported
            replacement.import_retries = child.import_retries + 1
        self._children.append(replacement)
        self._start(replacement)

    def warn_about_initial_memory(self, used_bytes: int) -> None:
        """Warn once that the memory limit is ignored because a new process already exceeds it."""
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "Ignoring --max-memory-per-child because the limit is too low: a newly started"
                " worker process already uses %.0fM of memory. Raise the limit",
                used_bytes / 2**20,
                extra={"action": "memory_limit_too_low"},
            )

    def _retire_or_defer(self, child: ChildProcess, pid: int) -> None:
        # Wait while the process that this child replaced is still draining. Otherwise, slow
        # handlers could accumulate any number of processes.
        has_predecessor = any(
            other.is_retiring and other.number == child.number for other in self._children
        )
        is_replacing_another = any(_is_replacement_pending(other) for other in self._children)
        if not has_predecessor and not is_replacing_another:
            self._retire(child, pid)
        elif not child.status.is_recycling_deferred:
            child.status.is_recycling_deferred = True
            self._send(child, "defer")
            log.log(
                logging.WARNING if has_predecessor else logging.DEBUG,
                "Worker process %s %s; it will be replaced as soon as the replacement that is"
                " already in progress has finished",
                pid,
                child.status.recycle_reason,
                extra={"action": "recycling_deferred", "pid": pid},
            )

    def _retire(self, child: ChildProcess, pid: int) -> None:
        log.info(
            "Worker process %s %s; replacing it",
            pid,
            child.status.recycle_reason,
            extra={"action": "process_recycled", "pid": pid},
        )
        child.is_retiring = True
        self._send(child, "recycle")
        # With --burst or --max-messages, the remaining work is only known after the process exits.
        if not child.options.burst and child.options.max_messages is None:
            self.replace(child)


def _schedule_import_retry(child: ChildProcess) -> None:
    """If a process could not import some modules, mark it for recycling after a delay.

    The imports are retried in a new process, because a module may not be able to run twice.
    """
    status = child.status
    if not status.has_started or child.options.is_isolated:
        return
    child.unimported = status.unimported or ()
    if not child.unimported:
        return
    if status.retry_imports_at is None:
        doublings = min(child.import_retries, 60)  # An unlimited exponent would overflow.
        delay = min(BASE_IMPORT_RETRY_SECONDS * 2.0**doublings, MAX_IMPORT_RETRY_SECONDS)
        status.retry_imports_at = time.monotonic() + delay
    if time.monotonic() >= status.retry_imports_at and status.recycle_reason is None:
        status.recycle_reason = f"could not import {', '.join(child.unimported)}"


def _is_replacement_pending(child: ChildProcess) -> bool:
    """Return whether a child still lacks its replacement, or is a replacement that is starting."""
    if child.is_retiring:
        return not child.is_replaced
    return child.is_replacement and not child.is_done and not child.status.has_started
