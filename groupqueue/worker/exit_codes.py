"""Exit codes that a worker process reports to its supervisor."""

EXIT_CONFIGURATION = 78
"""The configuration is invalid, so a restart wouldn't help (EX_CONFIG in sysexits.h)."""

EXIT_TIMEOUT = 75
"""A handler timed out. The process is restarted (EX_TEMPFAIL)."""

EXIT_INTERNAL_ERROR = 70
"""An internal error stopped message handling. The process is restarted (EX_SOFTWARE)."""

DISPATCHER_FAILED = "pump failed"  # The `reason` of `worker_stopping` must not change.
RECYCLING = "recycling"
"""The stop reason of a process that is replaced routinely, as after reaching a limit."""

FINAL_STOP_REASONS = frozenset({"burst", "max_messages", "max_seconds", "quarantine empty"})
"""Stop reasons after which a process isn't restarted. Exit code 0 isn't enough to decide, because a
handler may call `os._exit(0)`, or a single process may have been sent SIGTERM."""
