"""Problems with workers and the code that they run."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from typing import NamedTuple

from django.utils.translation import gettext as _

from groupqueue.conf import is_silenced
from groupqueue.core.inspection.worker_status import MAX_LOST_WORKERS, has_own_timeout
from groupqueue.core.text_formatting import printable
from groupqueue.periodic import DIFFERING_FIELD, DIFFERING_HINT
from groupqueue.registry import get_unimported_modules
from groupqueue.reports.problems.base import MAX_LISTED, Problem
from groupqueue.reports.problems.evidence import Evidence
from groupqueue.reports.problems.wording import (
    format_count,
    format_group,
    format_name,
    format_reason,
    format_seconds,
)


def check_imports() -> Iterator[Problem]:
    """Report the task modules that this process couldn't import."""
    if is_silenced("W014"):
        return
    for module in get_unimported_modules():
        text = _("module %s can't be imported, so its tasks and schedules don't run") % module
        yield Problem(
            "import-failed", "warning", text, _("Run the `check` command to see the error.")
        )


def check_workers(evidence: Evidence) -> Iterator[Problem]:
    """Report stuck calls, and workers that are unresponsive, inconsistent or lost."""
    yield from _check_long_calls(evidence)
    if evidence.snapshot.has_worker_registry:
        yield from _check_unresponsive(evidence)
        yield from _check_differing_schedules(evidence)
        yield from _check_lost(evidence)


class _LongCall(NamedTuple):
    """A call that may be stuck. Calls sort by their duration."""

    seconds: float
    name: str
    worker_id: str


def _check_long_calls(evidence: Evidence) -> Iterator[Problem]:
    config = evidence.config
    limit = 2 * config.max_lateness
    if config.handler_timeout:  # Give the timeout a chance to end the call.
        limit = max(limit, config.handler_timeout + config.grace_seconds)
    group_by_call: dict[_LongCall, str] = {}
    for worker in evidence.live_workers:
        for delivery in worker.running:
            seconds = (worker.seen_at - delivery.since).total_seconds()
            if seconds >= limit and not has_own_timeout(worker, delivery.name):
                # The messages of a batch have the same start time, and are reported once.
                call = _LongCall(seconds, delivery.name, worker.id)
                group_by_call.setdefault(call, delivery.group)
    for call in heapq.nlargest(MAX_LISTED, group_by_call):
        text = _("handler '%(name)s' has been running for %(time)s in %(group)s") % {
            "name": format_name(call.name),
            "time": format_seconds(call.seconds),
            "group": format_group(group_by_call[call]),
        }
        hint = _(
            "If the handler is stuck, set a handler timeout and restart worker %s, which runs the"
            " call again."
        )
        hint %= printable(call.worker_id)
        yield Problem("long-running", "warning", text, hint, "workers", {"worker": call.worker_id})


def _check_unresponsive(evidence: Evidence) -> Iterator[Problem]:
    snapshot = evidence.snapshot
    registry = snapshot.shards[0] if snapshot.shards else snapshot  # Workers register in shard 0.
    count = registry.worker_count - registry.workers_alive
    if count:
        text = _("unresponsive workers: %s") % format_count(count)
        hint = _("They may have been killed, may be frozen, or may be unable to reach Redis.")
        yield Problem("unresponsive-workers", "notice", text, hint, "workers")


def _check_differing_schedules(evidence: Evidence) -> Iterator[Problem]:
    # Each worker reports the schedules' names as one string. Show only the longest report.
    differing = (worker.fields.get(DIFFERING_FIELD, "") for worker in evidence.live_workers)
    names = max(differing, key=len, default="")
    if names:
        text = _("schedules that differ among a worker's processes: %s")
        text %= format_reason(names)
        yield Problem("schedules-differ", "warning", text, DIFFERING_HINT, "workers")


def _check_lost(evidence: Evidence) -> Iterator[Problem]:
    count = len(evidence.snapshot.lost_workers)
    if count:
        number = format_count(count, is_exact=count < MAX_LOST_WORKERS)
        text = _("workers lost in the last hour: %s") % number
        hint = _("They didn't shut down cleanly. Check their logs and memory limits.")
        yield Problem("lost-workers", "notice", text, hint, "workers")
