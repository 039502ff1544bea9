"""Find a queue's problems, for `doctor`, the admin and the metrics alike.

`reading` collects the `Evidence`, and the modules in `rules` turn it into problems. `failing` and
`lateness` decide which failures and delays are expected. A new problem also needs an entry in
`PROBLEM_IDS`, a row in docs/operations/doctor.md, and a state in tests/reports/test_problems.py.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from django.utils.translation import gettext as _

from groupqueue.conf import get_config
from groupqueue.core.inspection.partial_reads import describe_skipped
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.outbox.backlog import Backlog
from groupqueue.queues import PartialQueue, Queue
from groupqueue.reports.problems.base import SEVERITIES, Problem, Severity
from groupqueue.reports.problems.reading import is_out_of_memory, read_evidence, read_missing
from groupqueue.reports.problems.rules.controls import check_controls
from groupqueue.reports.problems.rules.delays import check_delays
from groupqueue.reports.problems.rules.eviction import check_eviction
from groupqueue.reports.problems.rules.failures import (
    check_failures,
    check_shared_keys,
    check_undeliverable,
)
from groupqueue.reports.problems.rules.outbox import (
    advise_on_sending,
    check_missing,
    check_outbox,
    is_restored,
)
from groupqueue.reports.problems.rules.schedules import check_schedules
from groupqueue.reports.problems.rules.server import check_resharding, check_server
from groupqueue.reports.problems.rules.slow_failures import check_slow_failures
from groupqueue.reports.problems.rules.workers import check_imports, check_workers

if TYPE_CHECKING:
    from groupqueue.outbox.durable.missing import Missing

__all__ = ["SEVERITIES", "Problem", "Severity", "find_problems"]


def find_problems(
    queue: Queue, snapshot: Snapshot | None, outbox: Backlog | None, *, error: str = ""
) -> list[Problem]:
    """Return a queue's problems that aren't silenced, most severe first.

    Args:
        queue: The queue. Given a snapshot, this makes about ten more calls to each shard, and up to
            about 60 if thousands of groups are failing.
        snapshot: The queue's snapshot, or None if Redis couldn't be read.
        outbox: The outbox backlog, or None if the queue has no outbox.
        error: Why Redis couldn't be read.
    """
    view = queue.partial()
    config = get_config(queue.name)
    problems = [*check_resharding(view.shards), *check_imports()]
    missing = read_missing(view, outbox, snapshot) if outbox and snapshot else {}
    if snapshot:
        evidence = read_evidence(view, snapshot)
        problems += check_server(evidence, is_restored=is_restored(outbox, missing))
        problems += check_eviction(evidence)
        problems += check_undeliverable(evidence)
        problems += check_controls(queue.name, snapshot)
        problems += check_failures(evidence)
        problems += check_shared_keys(evidence)
        problems += check_schedules(evidence)
        problems += check_delays(evidence)
        problems += check_slow_failures(evidence)
        problems += check_workers(evidence)
    if outbox:
        problems += _check_database_rows(view, snapshot, outbox, missing)
    if view.skipped and not error:
        error = describe_skipped(view.skipped)
    if error:
        problems.insert(0, Problem("unavailable", "error", _("the queue can't be read"), error))
    shown = (problem for problem in problems if problem.id not in config.silenced_problems)
    return sorted(shown, key=lambda problem: SEVERITIES.index(problem.level))


def _check_database_rows(
    queue: PartialQueue, snapshot: Snapshot | None, outbox: Backlog, missing: Mapping[str, Missing]
) -> Iterator[Problem]:
    """Report problems with outbox and kept rows, with advice that fits the state of Redis."""
    config = get_config(queue.name)
    missing_counts = {using: found.messages for using, found in missing.items()}
    has_late_rows = outbox.longest_wait_seconds > config.grace_seconds
    needs_advice = has_late_rows or any(missing_counts.values())
    is_full = False
    if snapshot and needs_advice:  # The probe costs a call to each shard.
        is_full = is_out_of_memory(queue)
    complete_snapshot = None if queue.skipped else snapshot
    hint = advise_on_sending(queue.name, complete_snapshot, is_full=is_full)
    yield from check_outbox(config, outbox, snapshot, hint)
    yield from check_missing(outbox, missing_counts, hint)
