"""Report a worker process's health to the supervisor, which serves the HTTP probes."""

from __future__ import annotations

from collections.abc import Callable

from groupqueue.common.service_threads import describe_failures
from groupqueue.core.display_names import to_label
from groupqueue.worker.background_threads import PeriodicThread
from groupqueue.worker.dispatch.dispatcher import Dispatcher
from groupqueue.worker.logs import OutageLoggers, describe_stop_reason

REPORT_SECONDS = 1.0
# Multiplied by the number of queues, because each queue's server can block a thread.
MAX_STALL_SECONDS = 60.0
MAX_REPORTED_THREADS = 5


class LivenessReporter(PeriodicThread):
    """Reports every second whether this process is live and ready to claim messages.

    The arrival of a report also shows that no handler is blocking the process by holding the GIL.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        outages: OutageLoggers,
        report: Callable[[dict[str, object]], None],
    ) -> None:
        super().__init__("liveness", self._send_report, REPORT_SECONDS)
        self._dispatcher = dispatcher
        self._outages = outages
        self._report = report

    def _send_report(self) -> None:
        longest = [
            (delivery.queue, to_label(delivery.topic, delivery.name), round(seconds, 3))
            for delivery, seconds in self._dispatcher.table.get_running()[:1]
        ]
        self._report(
            {
                "trouble": self._liveness_error(),
                "hindrance": self._readiness_error(),
                "longest": longest,
            }
        )

    def _liveness_error(self) -> str:
        """Describe the background threads that have died or stalled, or return an empty string."""
        failures = describe_failures(MAX_STALL_SECONDS * len(self._dispatcher.rotations))
        seconds = self._dispatcher.pool.loop.blocked_seconds
        if seconds > MAX_STALL_SECONDS:
            failures.insert(0, f"the event loop has been blocked for {seconds:.0f} seconds")
        return "; ".join(failures[:MAX_REPORTED_THREADS])

    def _readiness_error(self) -> str:
        """Return why this process can't claim messages, or an empty string."""
        if self._dispatcher.stop_reason:
            return f"stopping: {describe_stop_reason(self._dispatcher.stop_reason)}"
        unavailable = []
        for name, rotation in self._dispatcher.rotations.items():
            for client in rotation.active:
                can_fetch = not client.is_unavailable and client.is_connected
                # A busy worker doesn't fetch, so only its renewals and heartbeats notice an outage.
                if not can_fetch or self._outages[name, client.shard].is_unreachable:
                    is_sharded = len(rotation.active) > 1
                    unavailable.append(f"{name} (shard {client.shard})" if is_sharded else name)
        return f"no response from the server for {', '.join(unavailable)}" if unavailable else ""
