"""Recover from an event loop that sync code has left running in its thread.

Playwright's sync API runs a loop in a greenlet until `stop()` is called. Meanwhile, Django rejects
the thread's queries and hides its connections, so nothing can be committed or cleaned up there.

Such a *stray* loop can't be stopped from outside. It is detached from its thread instead, which
lets the call end normally. The process is then recycled, because the loop's resources are still
open, and any object that uses the loop would now fail.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from asyncio import AbstractEventLoop
from collections.abc import Callable

log = logging.getLogger("groupqueue.worker")

get_loop: Callable[[], AbstractEventLoop | None] = asyncio._get_running_loop
"""Return this thread's running loop. Unlike `get_running_loop()`, it doesn't raise."""


class _Worker:
    recycle: Callable[[str], None] | None = None
    """None outside a worker process, where a running loop belongs to the caller."""
    startup_loop: AbstractEventLoop | None = None


def watch(recycle: Callable[[str], None]) -> None:
    """Enable `detach()`. `recycle` receives a reason, and must stop further calls from starting."""
    _Worker.recycle = recycle
    # This loop may be intended, and a new process would start it again.
    _Worker.startup_loop = get_loop()
    if _Worker.startup_loop is not None:
        log.warning(
            "The project's startup code left an event loop running, so Django will reject the"
            " queries of sync tasks and handlers in the main thread",
            extra={"action": "event_loop_left_running"},
        )


def detach(label: str = "", *, keep: AbstractEventLoop | None = None) -> None:
    """Detach any stray loop from this thread, which must be one that runs sync code.

    Args:
        label: The task or handler whose call has just run here. Without one, the process isn't
            recycled, because the next process might stop in the same way before its first call.
        keep: A loop that was running before the call, and that its middleware may still stop.
    """
    loop = get_loop()
    if loop is None or loop is keep or loop is _Worker.startup_loop or _Worker.recycle is None:
        return
    asyncio._set_running_loop(None)
    if not label:
        log.error(
            "A signal receiver, an import or other project code left an event loop running in"
            " thread %s; detaching the loop",
            threading.current_thread().name,
            extra={"action": "event_loop_left_running"},
        )
        return
    _Worker.recycle("has an event loop that was left running")
    log.error(
        "A call of %s left an event loop running; replacing the process. Stop the loop before"
        " returning, for example by using `with sync_playwright()` instead of start()",
        label,
        extra={"action": "event_loop_left_running", "topic": label},
    )
