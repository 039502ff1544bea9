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
        return [RunningCall(*call) for status in statuses for call in status.get("longest", ())]

    def _collect_errors(self, check: Callable[[ChildProcess], str]) -> list[str]:
        return [
            f"process {child.number + 1}: {error}"
            for child in list(self._children)
            if not child.is_done and (error := check(child))
        ]


def _liveness_error(child: ChildProcess) -> str:
    if child.restart_at is not None or "trouble" not in child.status:
        return ""
    silent_seconds = time.monotonic() - child.reported_at
    if silent_seconds > REPORT_TIMEOUT_SECONDS:
        return f"unresponsive for {silent_seconds:.0f} seconds"
    return str(child.status["trouble"])


def _readiness_error(child: ChildProcess) -> str:
    if child.options.is_isolated:
        return ""
    if child.restart_at is not None:
        return "restarting after a crash"
    unimported = child.status.get("unimported", child.unimported)
    if unimported and not child.is_replaced:
        return f"could not import {', '.join(unimported)}"
    is_new = (
        "hindrance" not in child.status
        and time.monotonic() - child.started_at < REPORT_TIMEOUT_SECONDS
    )
    if child.is_retiring or (child.is_replacement and (is_new or not child.started_at)):
        return ""  # Routine recycling must not fail the probe.
    return _liveness_error(child) or str(child.status.get("hindrance", "starting"))
