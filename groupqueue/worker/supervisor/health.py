"""Track a worker's liveness, readiness and metrics in the supervisor, without querying Redis."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

from groupqueue.core.topic_statistics import TopicStats, decode_stats
from groupqueue.worker.supervisor.child_process import ChildProcess

# With the default visibility timeout, a process that is silent this long has lost its leases.
REPORT_TIMEOUT_SECONDS = 30.0


class RunningCall(NamedTuple):
    """The longest-running handler call in one process."""

    queue: str
    topic: str
    seconds: float


class Health:
    """The current health of a worker. Safe to read from any thread."""

    def __init__(self, children: Sequence[ChildProcess]) -> None:
        self._children = children
        self.metrics: defaultdict[tuple[str, str], TopicStats] = defaultdict(TopicStats)
        """Handler statistics since the worker started, by queue and topic."""

    def add_metrics(self, queue: str, topic: str, stats: str) -> None:
        """Add the statistics that a process has reported."""
        self.metrics[queue, topic].update(decode_stats(stats))

    def liveness_errors(self) -> list[str]:
        """Return the reasons to restart the worker, or an empty list if it is healthy.

        Slow startup and Redis outages don't affect liveness.
        """
        return self._collect_errors(_liveness_error)

    def readiness_errors(self) -> list[str]:
        """Return the reasons why processes can't claim messages, or an empty list if all can."""
        return self._collect_errors(_readiness_error)

    def longest_running(self) -> list[RunningCall]:
        """Return the longest running call of each process."""
        statuses = [child.status for child in list(self._children) if child.process is not None]
        return [RunningCall(*call) for status in statuses for call in status.longest_calls]

    def _collect_errors(self, check: Callable[[ChildProcess], str]) -> list[str]:
        errors = []
        for child in list(self._children):  # The supervisor's main thread may change the list.
            if child.is_done:
                continue
            if error := check(child):
                errors.append(f"process {child.number + 1}: {error}")
        return errors


def _liveness_error(child: ChildProcess) -> str:
    if child.restart_at is not None:  # The supervisor is already dealing with it.
        return ""
    reported_error = child.status.liveness_error
    if reported_error is None:  # The process is still starting.
        return ""
    silent_seconds = time.monotonic() - child.reported_at
    if silent_seconds > REPORT_TIMEOUT_SECONDS:
        return f"unresponsive for {silent_seconds:.0f} seconds"
    return reported_error


def _readiness_error(child: ChildProcess) -> str:
    if child.options.is_isolated:  # It is expected to crash, and claims no ordinary messages.
        return ""
    if child.restart_at is not None:
        return "restarting after a crash"

    unimported = child.status.unimported
    if unimported is None:  # Until this process reports, assume that it fails like the last one.
        unimported = child.unimported
    if unimported and not child.is_replaced:
        return f"could not import {', '.join(unimported)}"

    if child.is_retiring or _is_starting_replacement(child):
        return ""  # Routine recycling must not fail the probe.
    if error := _liveness_error(child):
        return error
    reported_error = child.status.readiness_error
    return "starting" if reported_error is None else reported_error


def _is_starting_replacement(child: ChildProcess) -> bool:
    """Return whether a child replaces a recycled process, and still has time to start up."""
    if not child.is_replacement:
        return False
    if not child.started_at:  # The recycler has added the child, and is about to start it.
        return True
    has_reported = child.status.readiness_error is not None
    return not has_reported and time.monotonic() - child.started_at < REPORT_TIMEOUT_SECONDS
