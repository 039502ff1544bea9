"""Describe and report a handler that has timed out, in a worker process or in the supervisor."""

from __future__ import annotations

import gc
import logging
import sys
import traceback
from collections.abc import Iterable, Sequence
from pathlib import Path
from traceback import FrameSummary
from types import FrameType

from groupqueue import integrations
from groupqueue.core import calls
from groupqueue.core.delivery import Delivery
from groupqueue.core.display_names import TASK_TOPICS, split_label
from groupqueue.core.messages import get_group_name
from groupqueue.core.settlements import format_details
from groupqueue.core.text_formatting import format_error
from groupqueue.exceptions import HandlerTimeout
from groupqueue.worker.blame import TIMEOUT
from groupqueue.worker.logs import describe_lookup, get_log_context
from groupqueue.worker.scoreboard import Entry

log = logging.getLogger("groupqueue.worker")

# Enough to reach the handler from deep inside an HTTP client or the ORM.
MAX_FRAMES = 100
_CHILD_SCRIPT = str(Path(__file__).with_name("child.py"))
_ERROR_PREFIX = f"{HandlerTimeout.__name__}: "


def describe(entries: Sequence[Entry], frames: Sequence[FrameSummary]) -> HandlerTimeout:
    """Return the exception for a call, given its leases and the stack where it hung."""
    first = entries[0]
    _topic, name = split_label(first.label)
    subject = repr(name) if name else "decoding a message"
    text = f"{subject} in group {get_group_name(first.key)!r}"
    if len(entries) > 1:
        text += f" and {len(entries) - 1} more"
    timeout_seconds = round(first.deadline - first.started_at, 3)
    text += f" timed out after {timeout_seconds:g} s"
    # If print() is blocked, name its caller instead of the wrapper around standard output.
    if callers := [frame for frame in frames if frame.filename != _CHILD_SCRIPT]:
        innermost = callers[-1]
        text += f", at {innermost.filename}:{innermost.lineno} in {innermost.name}"
    error = HandlerTimeout(text)
    stack = "".join(traceback.format_list(frames[-MAX_FRAMES:])).removesuffix("\n")
    error.add_note(f"Stack (most recent call last):\n{stack}")
    return error


def report(
    error: HandlerTimeout,
    queue: str,
    entry: Entry,
    frames: Sequence[FrameSummary],
    next_step: str,
    *,
    delivery: Delivery | None = None,
) -> None:
    """Log a timeout and send it to Sentry. `delivery` is given if the call is in this process."""
    if delivery is None:
        next_step += f"; {describe_lookup(queue, entry.message_id)}"
    topic, name = split_label(entry.label)
    fields = {
        "message_id": entry.message_id,
        "topic": topic,
        "group": get_group_name(entry.key),
        "queue": queue,
    }
    get_log_context(delivery).run(
        log.error,
        "Task %s; %s" if topic in TASK_TOPICS else "Handler timed out: %s; %s",
        error,
        next_step,
        exc_info=error,
        extra={"action": "handler_overdue", "message_name": name, **fields},
    )
    tags = fields if name == topic else fields | {"name": name}
    integrations.report_timeout(error, frames[-MAX_FRAMES:], tags)


def record(
    prefix: str, entry: Entry, error: HandlerTimeout, *, is_cause: bool
) -> calls.ScriptCall[calls.worker.Blame]:
    """Return the call that stores a timeout as a group's error, when its process must exit.

    If the message is known to be the cause, its next delivery applies the handler's policy.
    """
    stack = "".join(traceback.format_exception_only(error))
    return calls.worker.blame(
        prefix,
        entry.key,
        entry.token,
        entry.message_id,
        stage=TIMEOUT if is_cause else "",
        error=format_error(error),
        details=format_details(entry.label, stack),
    )


def is_recorded(blame: calls.worker.Blame) -> bool:
    """Return whether a message's last error is a timeout."""
    return blame.error.startswith(_ERROR_PREFIX)


def restore(blame: calls.worker.Blame) -> HandlerTimeout:
    """Rebuild the exception that `record` stored."""
    error = HandlerTimeout(blame.error.removeprefix(_ERROR_PREFIX))
    _label, _, formatted_error = blame.details.partition("\n")
    _message, _, stack = formatted_error.partition("\n")
    stack = stack.rstrip()
    if stack:
        error.add_note(stack)
    return error


def get_thread_stack(thread: int) -> list[FrameSummary]:
    """Return the stack of a thread of this process, outermost frame first."""
    # Before Python 3.11.9, a garbage collection inside `_current_frames()` can deadlock.
    should_pause = sys.version_info < (3, 11, 9) and gc.isenabled()
    if should_pause:
        gc.disable()
    try:
        frame = sys._current_frames().get(thread)
    finally:
        if should_pause:
            gc.enable()
    if frame is None:
        return []
    innermost_first = summarize_frames(traceback.walk_stack(frame))
    return innermost_first[::-1]


def summarize_frames(frames: Iterable[tuple[FrameType, int]]) -> list[FrameSummary]:
    """Summarise frames and their line numbers without reading the source files."""
    return [
        FrameSummary(frame.f_code.co_filename, line, frame.f_code.co_name, lookup_line=False)
        for frame, line in frames
    ]
