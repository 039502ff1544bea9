"""Describe a process's running calls for its heartbeats."""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Iterator, Sequence
from operator import itemgetter
from traceback import FrameSummary
from typing import TypeVar

import groupqueue
from groupqueue.core.inspection import running_calls
from groupqueue.core.inspection.running_calls import RunningCall, StackFrame
from groupqueue.worker.call import HandlerCall
from groupqueue.worker.execution import executor
from groupqueue.worker.execution.event_loop import EventLoop
from groupqueue.worker.lease_table import LeaseTable
from groupqueue.worker.timeouts import get_thread_stack

T = TypeVar("T")

_PACKAGE_PATH = os.path.dirname(groupqueue.__file__) + os.sep
_SECONDS = itemgetter(1)


def build_report(table: LeaseTable, loop: EventLoop, queue: str) -> tuple[int, str]:
    """Return the number of running calls for a queue, and the report that lists them."""
    running = [call for call in list(table.running) if call.started_at and call.queue.name == queue]
    running.sort(key=lambda call: call.started_at)
    return len(running), running_calls.encode_report(_describe_calls(running, table, loop))


def select_running(messages: Sequence[tuple[T, float]]) -> list[tuple[T, float]]:
    """Choose the `(message, seconds)` pairs for a worker's status, keeping the longest first.

    Calls contribute a message each in turn, so that a large batch doesn't hide the other calls.
    """
    # The messages of one call are adjacent, and have the same number of seconds.
    by_call = [list(items) for _seconds, items in itertools.groupby(messages, key=_SECONDS)]
    limit = running_calls.MAX_RUNNING_IN_STATUS
    selected: list[tuple[T, float]] = []
    for one_per_call in itertools.zip_longest(*by_call):
        selected += [item for item in one_per_call if item is not None]
        if len(selected) >= limit:
            break
    return sorted(selected[:limit], key=_SECONDS, reverse=True)


def _describe_calls(
    running: Sequence[HandlerCall], table: LeaseTable, loop: EventLoop
) -> Iterator[RunningCall]:
    now = time.monotonic()
    get_task_stack = loop.get_stack_reader()
    for call in running:
        seconds = now - call.started_at
        frames: Sequence[FrameSummary] = ()
        if seconds > running_calls.STACK_AFTER_SECONDS:
            frames = (
                get_task_stack(call) if call.handler.is_async else get_thread_stack(call.thread)
            )
        groups = tuple(dict.fromkeys(delivery.group for delivery in call.deliveries))
        first = call.deliveries[0]
        progress = None
        if reporter := first.reporter:
            progress = reporter.latest.progress
        yield RunningCall(
            topic=first.topic,
            name=first.name,
            groups=groups,
            group_count=len(groups),
            messages=len(call.deliveries),
            seconds=seconds,
            # If the call has just ended, its thread may already be running another call.
            stack=_trim_stack(frames) if frames and call in table.running else (),
            done=progress.done if progress else None,
            total=progress.total if progress else None,
        )


def _trim_stack(frames: Sequence[FrameSummary]) -> tuple[StackFrame, ...]:
    """Remove the worker's own outer frames, which are the same for every call."""
    # Skip to the executor, and from there to the first frame outside groupqueue.
    inner = itertools.dropwhile(lambda frame: frame.filename != executor.__file__, frames)
    inner = itertools.dropwhile(lambda frame: frame.filename.startswith(_PACKAGE_PATH), inner)
    kept = list(inner) or frames  # If there is no such frame, keep the whole stack.
    return tuple(StackFrame(frame.filename, frame.lineno or 0, frame.name) for frame in kept)
