"""Replace worker processes that have reached a limit or lack handlers, one at a time."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from groupqueue.worker.supervisor.process_slot import ProcessSlot

log = logging.getLogger("groupqueue.worker")

BASE_IMPORT_RETRY_SECONDS, MAX_IMPORT_RETRY_SECONDS = 2.0, 60.0


class Recycler:
    """Replaces worker processes that ask to be recycled.

    Each replacement process gets a new slot in `slots`.
    """

    def __init__(
        self,
        slots: list[ProcessSlot],
        *,
        start: Callable[[ProcessSlot], None],
        send: Callable[[ProcessSlot, str], None],
    ) -> None:
        self._slots = slots
        self._start = start
        self._send = send
        self._has_warned = False

    def step(self) -> None:
        """Recycle the oldest process that has reached a limit, if possible.

        Any other process that has reached a limit has to wait until it can be replaced.
        """
        self._slots[:] = [slot for slot in self._slots if not (slot.is_retiring and slot.is_done)]
        for slot in list(self._slots):
            _schedule_import_retry(slot)
            if slot.process is None or slot.is_retiring or "recycle" not in slot.status:
                continue
            # Without this limit, slow handlers could accumulate any number of processes.
            has_predecessor = any(
                other.is_retiring and other.number == slot.number for other in self._slots
            )
            if not has_predecessor and not any(map(_is_being_replaced, self._slots)):
                self._retire(slot, slot.process.pid)
            elif "deferred" not in slot.status:
                slot.status["deferred"] = True
                self._send(slot, "defer")
                log.log(
                    logging.WARNING if has_predecessor else logging.DEBUG,
                    "Worker process %s %s; it will be replaced as soon as the replacement that is"
                    " already in progress has finished",
                    slot.process.pid,
                    slot.status["recycle"],
                    extra={"action": "recycling_deferred", "pid": slot.process.pid},
                )

    def replace(self, slot: ProcessSlot) -> None:
        """Start the replacement for a draining process, unless it has already been started."""
        if not slot.is_replaced:
            slot.is_replaced = True
            new = ProcessSlot(slot.number, slot.options, is_replacement=True)
            new.unimported = slot.unimported
            new.import_retries = slot.import_retries + 1 if slot.unimported else 0
            self._slots.append(new)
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

    def _retire(self, slot: ProcessSlot, pid: int) -> None:
        log.info(
            "Worker process %s %s; replacing it",
            pid,
            slot.status["recycle"],
            extra={"action": "process_recycled", "pid": pid},
        )
        slot.is_retiring = True
        self._send(slot, "recycle")
        # With --burst or --max-messages, the remaining work is only known after the process exits.
        if not slot.options.burst and slot.options.max_messages is None:
            self.replace(slot)


def _schedule_import_retry(slot: ProcessSlot) -> None:
    """Retry failed imports in a new process, because a module may not be able to run twice."""
    if "started" in slot.status:
        slot.unimported = slot.status.get("unimported", ())
        delay = BASE_IMPORT_RETRY_SECONDS * 2.0 ** min(slot.import_retries, 60)
        retry_at = time.monotonic() + min(delay, MAX_IMPORT_RETRY_SECONDS)
        if slot.unimported and time.monotonic() >= slot.status.setdefault("retry_at", retry_at):
            slot.status.setdefault("recycle", f"could not import {', '.join(slot.unimported)}")


def _is_being_replaced(slot: ProcessSlot) -> bool:
    if slot.is_retiring:
        return not slot.is_replaced
    return slot.is_replacement and not slot.is_done and "started" not in slot.status
