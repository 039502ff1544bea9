"""The problem of task results that are deleted before they expire."""

from __future__ import annotations

from collections.abc import Iterator

from django.utils.translation import gettext as _

from groupqueue.common.time_formats import format_duration
from groupqueue.reports.problems.base import Problem, warn_if
from groupqueue.reports.problems.evidence import Evidence

# Results that last longer have almost always been read, so nobody has to act.
SHORT_RETENTION_SECONDS = 3600
# While results last under an hour, evictions are closer together than this.
ONGOING_SECONDS = 900


def check_eviction(evidence: Evidence) -> Iterator[Problem]:
    """Report how long results last if EVICT_RESULTS has deleted any."""
    snapshot = evidence.snapshot
    if snapshot.results_evicted_at is None:
        return
    seconds_ago = (snapshot.taken_at - snapshot.results_evicted_at).total_seconds()
    text = _(
        "task results last only about %(age)s: workers deleted older ones %(ago)s ago, because"
        " Redis was nearly full"
    )
    durations = {
        "age": format_duration(snapshot.evicted_age_seconds),
        "ago": format_duration(seconds_ago),
    }
    hint = _(
        "To keep results for longer, increase maxmemory, pass smaller arguments, delete dead"
        " letters, or set result_retention=0 on tasks whose results you don't read. If this is long"
        " enough, set RESULT_RETENTION below it."
    )
    is_short = snapshot.evicted_age_seconds < SHORT_RETENTION_SECONDS
    is_ongoing = seconds_ago < ONGOING_SECONDS
    yield Problem("results-evicted", warn_if(is_short and is_ongoing), text % durations, hint)
