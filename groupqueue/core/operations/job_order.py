"""Decide which bulk jobs must finish before an operator's later action takes effect.

A job takes time, and may be waiting for a worker. An action *overtakes* it by starting, restoring
or deleting a message that the job hasn't reached yet. A job with a rate limit can take hours, so
it only delays the actions that would defeat its purpose.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple

from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.operations.bulk_jobs import BulkJob, JobView


class Change(NamedTuple):
    """What an action is about to do."""

    kind: Literal["release", "cancel", "purge", "redrive", "drop"]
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


def overtakes(change: Change, job: BulkJob) -> bool:
    """Return whether a change must wait for an unfinished job."""
    earlier = Change.of_job(job)
    overlaps = _overlap(change, earlier)
    is_quick = not job.per_second
    match job.kind, change.kind:
        case ("drop", "redrive") | ("redrive", "drop"):
            return overlaps
        case "cancel", "release" | "redrive":
            # Unless one group has been read, the job's messages may wait behind any topic.
            return overlaps or (is_quick and not change.group)
        case "cancel", "cancel":  # Removing a group's first message releases the next.
            return is_quick and (overlaps or not change.group)
        case "redrive", "release":  # A later step of any topic could pass the redriven one.
            return is_quick and _overlap(change._replace(topics=None), earlier)
        case "redrive", "cancel" | "purge":
            return is_quick and overlaps
    return False


def find_predecessors(job: JobView, jobs: Sequence[JobView]) -> list[JobView]:
    """Return the unfinished jobs that a job must wait for. `jobs` is in order of submission."""
    earlier = filter(is_unfinished, jobs[: jobs.index(job)])
    return [other for other in earlier if _must_follow(job.request, other.request)]


def _must_follow(job: BulkJob | None, earlier: BulkJob | None) -> bool:
    # An operator can submit one job that redrives some dead letters, and one that drops the rest.
    if _affects_dead_letters(job) and _affects_dead_letters(earlier):
        return True
    return bool(job and earlier and overtakes(Change.of_job(job), earlier))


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
