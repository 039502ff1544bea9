"""What the supervisor has learned about a worker process since it started that process.

A process sends *reports* through a pipe, each a JSON object on one line, such as
`{"started": true}`. Most reports update a `ProcessStatus`. The others describe an event, which
`Supervisor._handle_report` acts on.

After an upgrade or a rollback, a running supervisor starts processes of another release. The keys
of the reports must therefore not change, and unknown keys are ignored.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from groupqueue.worker.interruptions import ForcedExit, LeaseId

# The report keys whose values need no decoding, and the attributes that store them.
_ATTRIBUTES_BY_KEY = {
    "worker_id": "worker_id",
    "tag": "subprocess_tag",
    "unimported": "unimported",
    "started": "has_started",
    "shards": "shard_counts",
    "claims_left": "messages_left",
    "recycle": "recycle_reason",
    "is_debugging": "is_debugging",
    "trouble": "liveness_error",
    "hindrance": "readiness_error",
    "longest": "longest_calls",
    "processed": "processed",
    "failed": "failed",
}


@dataclass(slots=True, kw_only=True)
class ProcessStatus:
    """The latest status of one process. None means that a value isn't known yet."""

    # Reported during startup.
    worker_id: str = ""
    """A process reports its id before it claims anything."""
    subprocess_tag: Sequence[int] = ()
    """The argument for `system.kill_tagged`."""
    unimported: Sequence[str] | None = None
    """The modules with handlers that the process could not import."""
    has_started: bool = False

    # Reported while the process handles messages.
    shard_counts: Mapping[str, int] = field(default_factory=dict)
    """The number of shards of each queue that has had more than its SHARDS setting."""
    messages_left: int | None = None
    """What remains of the process's share of --max-messages."""
    recycle_reason: str | None = None
    """Why the process should be replaced. The recycler also sets this, to retry an import."""
    reservation_seconds: float = 0.0
    """How long the isolation process needs the whole worker to itself, or 0."""
    is_debugging: bool = False

    # Reported every second, but only with --http. An empty string means that there is no error.
    liveness_error: str | None = None
    readiness_error: str | None = None
    longest_calls: Sequence[tuple[str, str, float]] = ()
    """The fields of a `health.RunningCall`, if any call is running."""

    # Reported just before the process exits, unless it crashes.
    forced_exit: ForcedExit | None = None
    has_stopped: bool = False
    """Whether the process has sent its last report, which sets the next three fields."""
    stop_reason: str = ""
    processed: int = 0
    failed: int = 0

    # Recorded by the supervisor itself.
    reserved_until: float | None = None
    """The monotonic time at which the reservation ends, once it has been granted."""
    is_recycling_deferred: bool = False
    """Whether the process has been told to keep working until it can be replaced."""
    retry_imports_at: float | None = None
    """The monotonic time from which the process is replaced if it has unimported modules."""
    recorded_endings: dict[str, set[LeaseId]] = field(default_factory=dict)
    """For each ending, the leases for which `Reaper.record_ending` has stored it in Redis."""

    def update(self, report: Mapping[str, Any]) -> None:
        """Store the fields of a report."""
        for key, value in report.items():
            if key in _ATTRIBUTES_BY_KEY:
                setattr(self, _ATTRIBUTES_BY_KEY[key], value)
            elif key == "reservation":
                self.reservation_seconds = value
                self.reserved_until = None  # Each request must be granted separately.
            elif key == "exit":
                self.forced_exit = ForcedExit.from_report(value)
            elif key == "reason":
                self.stop_reason = value
                self.has_stopped = True
