"""Compare a deletion of dead letters with the jobs that are still redriving some.

Such a deletion can mean "take that back" or "delete the rest". Only the operator knows which.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import cast

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.actions import bulk
from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.actions.unfinished_jobs import find_overtaken
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.dead_letter_reader import DeadLetterReader, validate_filter
from groupqueue.core.inspection.dead_letters import DeadLetter, DeadLetterFilter
from groupqueue.core.inspection.recent_dead_letters import MAX_SCANNED
from groupqueue.core.operations.bulk_jobs import BulkJob, Change, JobView, select_overtaken
from groupqueue.core.operations.redrive_guard import is_explicit
from groupqueue.queues import Queue
from groupqueue.reports import later_steps


@dataclass
class Overlap:
    """What a deletion has in common with some redrives."""

    jobs: list[JobView] = field(default_factory=list)
    """The jobs that select some of its dead letters, oldest first."""
    is_wider: bool = False
    """Whether it also selects dead letters that are unrelated to every job."""
    is_exact: bool = True
    """False if there were too many dead letters to rule out any job."""

    def describe(self) -> list[str]:
        """Return a sentence for each job, and one about the calls that they have redriven."""
        # A job's filter is left out, because it can quote an error that the user mustn't see.
        text = _("Job %s is still redriving dead letters that you selected.")
        if not self.is_exact:
            text = _("Job %s may be redriving dead letters that you selected.")
        lines = [text % job.id for job in self.jobs]
        return [*lines, _describe_redriven(self.jobs)]


def read_overlap(
    queue: Queue,
    selection: DeadLetterFilter,
    jobs: Sequence[JobView],
    *,
    max_scanned: float = math.inf,
) -> Overlap:
    """Read the selected dead letters, and check which of them some redrive jobs select too."""
    overlap = Overlap()
    jobs = select_overtaken(Change.of_job(BulkJob(kind="drop", filter=selection)), jobs)
    if not jobs:  # Each names another task, another group or other entries.
        return overlap
    shared_ids: set[str] = set()
    scanned = 0
    codec = conf.get_config(queue.name).codec

    def compare(prefix: str) -> Flow[None]:
        nonlocal scanned
        shard = queue.shards.number(prefix)
        redrives = [_Redrive(job, shard) for job in jobs]
        reader = DeadLetterReader(
            prefix, codec, selection.in_shard(shard), newest_first=True, with_tracebacks=False
        )
        while reader.has_more:
            has_all_jobs = len(shared_ids) == len(jobs)
            if has_all_jobs and overlap.is_wider:
                return
            if scanned >= max_scanned:
                overlap.is_exact = has_all_jobs
                return
            for letter in (yield from reader.next_page()):
                ids = {redrive.id for redrive in redrives if redrive.selects(letter)}
                shared_ids.update(ids)
                if not ids and not any(redrive.is_recurrence(letter) for redrive in redrives):
                    overlap.is_wider = True
            scanned += len(reader.entries)

    queue.run(validate_filter(queue.shards, selection))
    queue.run(queue.shards.each(compare))
    overlap.jobs = [job for job in jobs if job.id in shared_ids or not overlap.is_exact]
    return overlap


def sample_overlap(queue: Queue, selection: DeadLetterFilter) -> Overlap:
    """Like `read_overlap`, for all unfinished redrives, and quick enough for a request."""
    jobs = find_overtaken(queue, lambda: Change("drop"))
    return read_overlap(queue, selection, jobs, max_scanned=MAX_SCANNED)


def find_redrives_of_freed_steps(
    queue: Queue, selection: DeadLetterFilter, jobs: Sequence[JobView]
) -> list[JobView]:
    """Return those of some redrives that would run a later step once a selection is deleted."""
    # Steps that were picked by their entries run whether or not the deletion waits.
    jobs = [job for job in jobs if not is_explicit(_get_filter(job))]
    if not jobs:
        return []
    freed = later_steps.read_steps(queue, selection, only_waiting=True).find_waiting()
    if not freed:
        return []
    first_entries: dict[str, str] = {}  # The first step behind a failure still holds the others.
    for ref in sorted(freed, key=lambda ref: ref.order):
        first_entries.setdefault(ref.cause_id, ref.entry)
    return read_overlap(queue, DeadLetterFilter(entries=set(first_entries.values())), jobs).jobs


def stop(context: ActionContext, job_ids: Sequence[str]) -> ActionResult:
    """Stop some redrives in place of a deletion, and say what remains to be done."""
    context = replace(context, name="stop-job")
    # Stopping an earlier job lets the next one start.
    results = [bulk.stop_job(context, job_id) for job_id in reversed(job_ids)]
    jobs = [job for job in context.queue.jobs() if job.id in job_ids]
    warnings = (
        *(warning for result in results for warning in result.warnings),
        _describe_redriven(jobs),
        _("Nothing was deleted. To delete the remaining dead letters, choose Delete again."),
    )
    outcome = "ok" if any(result.succeeded for result in results) else "ended"
    return ActionResult(outcome, " ".join(result.text for result in results), warnings=warnings)


class _Redrive:
    """A redrive job's selection on one shard."""

    def __init__(self, job: JobView, shard: int) -> None:
        self.id = job.id
        self._filter = _get_filter(job).in_shard(shard)
        self._without_cutoff = replace(self._filter, cutoff=None)
        self._existing = DeadLetterFilter(cutoff=job.cutoff).in_shard(shard)

    def selects(self, letter: DeadLetter) -> bool:
        return self._existing.lets_through(letter) and self._filter.lets_through(letter)

    def is_recurrence(self, letter: DeadLetter) -> bool:
        """Return whether a redriven or similar call has failed since the job was submitted.

        One such failure must not turn "take that back" into "delete the rest".
        """
        if self._existing.lets_through(letter):
            return False
        return letter.redriven > 0 or self._without_cutoff.lets_through(letter)


def _get_filter(redrive: JobView) -> DeadLetterFilter:
    request = cast(BulkJob, redrive.request)
    return cast(DeadLetterFilter, request.filter)


def _describe_redriven(jobs: Sequence[JobView]) -> str:
    text = _(
        "Calls already put back in the queue: %d. Those that haven't started will run, unless you"
        " pause their task and cancel them."
    )
    return text % sum(job.done for job in jobs)
