"""Decide which bulk jobs must finish before an operator's later action takes effect.

A job takes time, and may be waiting for a worker. An action *overtakes* it by starting, restoring
or deleting a message that the job hasn't reached yet. A job is *slow* if it has a rate limit, or
waits for one that has. That can take hours, so it only delays the actions that would defeat it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple

from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.operations.bulk_jobs import BulkJob, JobView


class Change(NamedTuple):
    """What an action is about to do."""

    kind: Literal["release", "rate", "cancel", "purge", "redrive", "drop"]
    """To "release" is to let messages start that were waiting for any reason."""
    topics: Collection[str] | None = None
    """The topics and tasks of the messages that it acts on, or None for any."""
    group: str | None = None
    """The only group that it acts on. `topics` then includes all that it may release."""
    entries: Collection[str] = ()
    """The only dead letters that it acts on."""

    @classmethod
    def of_job(cls, job: BulkJob) -> Change:
        """Return the change that a job makes."""
        kind = job.kind
        topics = [job.filter.topic] if job.filter.topic else None
        if kind == "resume" or kind == "retry":  # noqa: PLR1714 - narrows the type
            return cls("release", topics)
        if isinstance(job.filter, DeadLetterFilter):
            return cls(kind, topics, job.filter.group, job.filter.entries)
        return cls(kind, topics)


def is_unfinished(job: JobView) -> bool:
    """Return whether a job may still make changes."""
    if job.request and job.request.kind == "cancel":
        return job.is_open  # It counts its last batch before it knows that this was recorded.
    return not job.has_applied_changes


def select_overtaken(change: Change, jobs: Sequence[JobView]) -> list[JobView]:
    """Return the unfinished jobs that a change must wait for. `jobs` is in order of submission."""
    slow = _find_slow(jobs)
    return [
        job
        for job in filter(is_unfinished, jobs)
        if job.request and _overtakes(change, job.request, is_quick=job.id not in slow)
    ]


def find_predecessors(job: JobView, jobs: Sequence[JobView]) -> list[JobView]:
    """Like `select_overtaken`, for one of the jobs."""
    earlier = jobs[: jobs.index(job)]
    slow = _find_slow(earlier)
    return [
        other
        for other in filter(is_unfinished, earlier)
        if _must_follow(job.request, other.request, is_quick=other.id not in slow)
    ]


def _find_slow(jobs: Sequence[JobView]) -> Collection[str]:
    slow: dict[str, BulkJob | None] = {}
    for job in filter(is_unfinished, jobs):
        has_rate = job.request and job.request.per_second
        if has_rate or any(
            _must_follow(job.request, other, is_quick=False) for other in slow.values()
        ):
            slow[job.id] = job.request
    return slow.keys()


def _overtakes(change: Change, job: BulkJob, *, is_quick: bool) -> bool:
    earlier = Change.of_job(job)
    overlaps = _overlap(change, earlier)
    match job.kind, change.kind:
        case ("drop", "redrive") | ("redrive", "drop"):
            return overlaps
        case "cancel", "release" | "redrive":
            # Unless one group has been read, the job's messages may wait behind any topic.
            return overlaps or (is_quick and not change.group)
        case "cancel", "cancel" | "rate":  # These can release messages, but can also be urgent.
            return is_quick and (overlaps or not change.group)
        case "redrive", "release":  # A later step of any topic could pass the redriven one.
            return is_quick and _overlap(change._replace(topics=None), earlier)
        case "redrive", "cancel" | "purge":
            return is_quick and overlaps
    return False


def _must_follow(job: BulkJob | None, earlier: BulkJob | None, *, is_quick: bool) -> bool:
    # An operator can submit one job that redrives some dead letters, and one that drops the rest.
    if _affects_dead_letters(job) and _affects_dead_letters(earlier):
        return True
    return bool(job and earlier and _overtakes(Change.of_job(job), earlier, is_quick=is_quick))


def _affects_dead_letters(job: BulkJob | None) -> bool:
    return job is None or isinstance(job.filter, DeadLetterFilter)


def _overlap(first: Change, second: Change) -> bool:
    """Return False if the two changes can't have a message in common."""
    if first.group and second.group and first.group != second.group:
        return False
    if first.entries and second.entries and _strip_shards(first).isdisjoint(_strip_shards(second)):
        return False
    if first.topics is None or second.topics is None:
        return True
    names_all_tasks = any(topic in TASK_TOPICS for topic in (*first.topics, *second.topics))
    return names_all_tasks or not set(first.topics).isdisjoint(second.topics)


def _strip_shards(change: Change) -> set[str]:
    return {entry.partition("@")[0] for entry in change.entries}
