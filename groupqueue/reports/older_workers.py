"""Warn of running workers whose release lacks a feature."""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.core.inspection.topic_pauses import WORKER_FIELD
from groupqueue.core.inspection.worker_status import is_unresponsive


def describe_older_workers(snapshot: Snapshot) -> str:
    """Return a warning if any running workers ignore the pauses of topics, or else ""."""
    live_workers = [worker for worker in snapshot.workers if not is_unresponsive(worker)]
    # A worker that honours pauses includes this field in its heartbeats.
    older_workers = [worker for worker in live_workers if WORKER_FIELD not in worker.fields]
    if not older_workers:
        return ""
    return _("Workers that are too old to honour a topic's pause: %s.") % len(older_workers)
