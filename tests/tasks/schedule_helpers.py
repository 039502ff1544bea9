"""Publish the ticks of scheduled tasks."""

from __future__ import annotations

import time

from groupqueue import signals
from groupqueue.transport.connections import get_transport
from groupqueue.worker.services.periodic_scheduler import Scheduler
from tests.management.schedule_states import AN_HOUR_AGO, interval_with_last_tick

EVERY = interval_with_last_tick(AN_HOUR_AGO)
# The latest tick is fixed on import, which can be hours before a test runs.
_STARTED_AT = time.monotonic() - 2 * AN_HOUR_AGO


def tick(queue: str = "default") -> None:
    """Let a worker that started before the latest tick submit it."""
    scheduler = Scheduler(queue, get_transport(queue), send_signal=signals.send)
    scheduler._started_at = _STARTED_AT
    scheduler.publish_due()
