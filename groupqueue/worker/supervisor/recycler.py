"""Replace worker processes that have reached a limit or lack handlers, one at a time."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from groupqueue.worker.supervisor.child_process import ChildProcess

log = logging.getLogger("groupqueue.worker")

BASE_IMPORT_RETRY_SECONDS, MAX_IMPORT_RETRY_SECONDS = 2.0, 60.0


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
        self._children[:] = [
            child for child in self._children if not (child.is_retiring and child.is_done)
        ]
        for child in list(self._children):
            _schedule_import_retry(child)
            if child.process is None or child.is_retiring or "recycle" not in child.status:
                continue
            # Without this limit, slow handlers could accumulate any number of processes.
            has_predecessor = any(
                other.is_retiring and other.number == child.number for other in self._children
            )
            if not has_predecessor and not any(map(_is_being_replaced, self._children)):
                self._retire(child, child.process.pid)
            elif "deferred" not in child.status:
                child.status["deferred"] = True
                self._send(child, "defer")
                log.log(
                    logging.WARNING if has_predecessor else logging.DEBUG,
                    "Worker process %s %s; it will be replaced as soon as the replacement that is"
                    " already in progress has finished",
                    child.process.pid,
                    child.status["recycle"],
                    extra={"action": "recycling_deferred", "pid": child.process.pid},
                )

    def replace(self, child: ChildProcess) -> None:
        """Start the replacement for a draining process, unless it has already been started."""
        if not child.is_replaced:
            child.is_replaced = True
            new = ChildProcess(child.number, child.options, is_replacement=True)
            new.unimported = child.unimported
            new.import_retries = child.import_retries + 1 if child.unimported else 0
            self._children.append(new)
            self._start(new)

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

    def _retire(self, child: ChildProcess, pid: int) -> None:
        log.info(
            "Worker process %s %s; replacing it",
            pid,
            child.status["recycle"],
            extra={"action": "process_recycled", "pid": pid},
        )
        child.is_retiring = True
        self._send(child, "recycle")
        # With --burst or --max-messages, the remaining work is only known after the process exits.
        if not child.options.burst and child.options.max_messages is None:
            self.replace(child)


def _schedule_import_retry(child: ChildProcess) -> None:
    """Retry failed imports in a new process, because a module may not be able to run twice."""
    if "started" in child.status and not child.options.is_isolated:
        child.unimported = child.status.get("unimported", ())
        delay = BASE_IMPORT_RETRY_SECONDS * 2.0 ** min(child.import_retries, 60)
        retry_at = time.monotonic() + min(delay, MAX_IMPORT_RETRY_SECONDS)
        if child.unimported and time.monotonic() >= child.status.setdefault("retry_at", retry_at):
            child.status.setdefault("recycle", f"could not import {', '.join(child.unimported)}")


def _is_being_replaced(child: ChildProcess) -> bool:
    if child.is_retiring:
        return not child.is_replaced
    return child.is_replacement and not child.is_done and "started" not in child.status
