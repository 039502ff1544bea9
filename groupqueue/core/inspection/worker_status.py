"""Derive a worker's state from its last heartbeat."""

from __future__ import annotations

from groupqueue.core.inspection.snapshot import Snapshot, WorkerView

HEARTBEAT_TIMEOUT_SECONDS = 15.0
"""The heartbeat age at which a worker is unresponsive: three intervals, as in _constants.lua."""
MAX_LOST_WORKERS = 100
"""The maximum number of lost workers that are recorded. Also defined in worker/_registry.lua."""
TIMED_FIELD = "own_timeouts"
"""The heartbeat field that lists the running topics and tasks that set their own timeout."""


def is_unresponsive(worker: WorkerView) -> bool:
    """Return whether the worker has stopped sending heartbeats, leaving its details outdated."""
    return worker.silent_seconds >= HEARTBEAT_TIMEOUT_SECONDS


def has_own_timeout(worker: WorkerView, name: str) -> bool:
    """Return whether a topic or task that the worker is running sets its own timeout."""
    return name in worker.fields.get(TIMED_FIELD, "").split("\n")


def get_state(worker: WorkerView, snapshot: Snapshot) -> str:
    """Return "lost", "unresponsive", "unknown" or the state that the worker reported."""
    state = worker.fields.get("state", "")
    if state == "lost" or not is_unresponsive(worker):
        return state
    # Other shards don't receive every heartbeat.
    return "unresponsive" if snapshot.has_worker_registry else "unknown"
