"""Definitions, storage format, progress and order of background bulk jobs."""

from __future__ import annotations

import dataclasses
import datetime
import json
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, get_args

from groupqueue.common.compat import accept_old_names, with_old_keys
from groupqueue.core import calls
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.dead_letter_ids import format_cutoff
from groupqueue.core.inspection.dead_letter_reader import newest_entries, validate_filter
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.inspection.snapshot import decode_int, decode_text
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.shard_router import Shards
from groupqueue.core.validators import validate_choice
from groupqueue.exceptions import GroupQueueError, InvalidArgument

JobKind = Literal["resume", "retry", "redrive", "drop", "cancel"]
JobState = Literal["waiting", "running", "stopped", "done", "failed"]


@accept_old_names
@dataclass(frozen=True, slots=True, kw_only=True)
class BulkJob:
    """A bulk operation for workers to run in the background. Pass it to `Queue.submit()`.

    Attributes:
        kind: "resume" for halted groups, "retry" for groups that are waiting for a retry,
            "cancel" for waiting messages, or "redrive" or "drop" for dead letters.
        filter: A `HaltFilter` for "resume", a `HaltFilter` with only a `topic` for "retry" and
            "cancel", otherwise a `DeadLetterFilter`. For "cancel", `until` spares the messages
            that were published later.
        per_second: Maximum number of groups or messages per second, or None for no limit.
            Unless `to_tail` is set, all of a group's dead letters are redriven at once, so the
            limit only holds on average.
        user: The user who requested the job.
        reason: The reason that the user gave.
        to_tail: Redrive to the end of each group instead of the front. If a worker runs an older
            version of groupqueue that lacks this option, the job fails without changing anything.

    Raises:
        InvalidArgument: If a field is invalid or doesn't apply to `kind`.

    Example::

        get_queue().submit(BulkJob(kind="redrive", filter=DeadLetterFilter(), per_second=50))
    """

    kind: JobKind
    filter: HaltFilter | DeadLetterFilter
    per_second: float | None = None
    user: str = ""
    reason: str = ""
    to_tail: bool = False

    def __post_init__(self) -> None:
        validate_choice("kind", self.kind, get_args(JobKind))
        if type(self.filter) is not _get_filter_class(self.kind):
            raise InvalidArgument(
                f"a {self.kind} job requires a {_get_filter_class(self.kind).__name__}, got"
                f" {self.filter!r}"
            )
        until = self.filter.until if self.kind == "cancel" else None
        by_topic = HaltFilter(topic=self.filter.topic or "", until=until)
        if self.kind in ("retry", "cancel") and self.filter != by_topic:
            raise InvalidArgument(f"a {self.kind} job selects by topic alone, got {self.filter!r}")
        calls.common.validate_per_second(self.per_second)
        if self.to_tail and self.kind != "redrive":
            raise InvalidArgument(f"to_tail requires kind='redrive', got {self.kind!r}")


class Progress(NamedTuple):
    """A job's counters, in the order in which they are stored. See `JobView` for their meanings."""

    total: int = 0
    done: int = 0
    failed: int = 0
    handled: int = 0
    failed_again: int = 0
    waiting: int = 0


@accept_old_names
@dataclass(frozen=True, slots=True, kw_only=True)
class JobView:
    """The state and progress of a bulk job.

    Attributes:
        id: The id returned by `Queue.submit()`.
        request: The job's definition, or None if this version of groupqueue cannot read it.
        state: "waiting" (for a worker), "running", "stopped" (by an operator), "done" or "failed".
        total: Number of groups, messages or dead letters selected. 0 until the job starts.
        done: Number processed so far. For "cancel", the number of messages cancelled.
        failed: Number left unchanged because of an error, behind a failed step, or because it was
            too late to cancel them.
        handled: Number of the affected messages that are known to have been handled.
        failed_again: Number of those messages that have failed or been dead-lettered again.
        waiting: Number of those messages that haven't been attempted yet.
        since: When the job was submitted. The job doesn't affect groups that halt, or messages that
            are dead-lettered, after this time.
        ended: When the job ended, or None if it is still open.
        error: The last error message.
        cutoff: The newest dead letter entry id of each shard when the job was submitted.
    """

    id: str
    request: BulkJob | None
    state: JobState
    total: int
    done: int
    failed: int
    handled: int
    failed_again: int
    waiting: int
    since: datetime.datetime
    ended: datetime.datetime | None
    error: str
    cutoff: str

    @property
    def is_open(self) -> bool:
        """Whether the job is waiting or running."""
        return self.ended is None

    @property
    def has_applied_changes(self) -> bool:
        """Whether the job has finished making changes. It may still be tracking messages."""
        return not self.is_open or (
            self.state == "running" and self.done + self.failed >= self.total
        )


def submit_job(shards: Shards, job: BulkJob) -> calls.Flow[str]:
    """Store a job on shard 0, along with a cutoff for each shard, and return its id."""
    if isinstance(job.filter, DeadLetterFilter):
        yield from validate_filter(shards, job.filter)

    def store(prefix: str) -> calls.Flow[str]:
        shards.check_not_resharding("a job")
        if count != shards.layout.in_use:
            return ""
        job_id = new_id()
        if not (yield calls.operations.submit_job(prefix, job_id, encode_job(job), cutoff)):
            raise InvalidArgument(
                "the limit of 100 unfinished jobs has been reached; stop a job or wait for one to"
                " finish"
            )
        return job_id

    while True:  # Retry if a call changed the known number of shards.
        cutoff, count = "", shards.layout.in_use
        if count > 1 and isinstance(job.filter, HaltFilter):
            cutoff = format_cutoff((yield from shards.each(_current_entry_id)))
        elif count > 1:
            cutoff = yield from newest_entries(shards)
        if job_id := (yield from shards.at(0, store)):
            return job_id


class JobPage(NamedTuple):
    """The result of `read_jobs()`: either all jobs, or one job and a page of its messages."""

    cursor: str
    """Cursor for the next page; "0" on the last page."""
    jobs: tuple[JobView, ...]
    """The jobs, in order of submission."""
    messages: dict[str, str]
    """Maps message ids to groups."""
    unlogged: dict[str, int]
    """Maps job ids to the number of changes that are not in the audit log yet."""


def read_jobs(prefix: str, job_id: str = "", cursor: str = "0") -> calls.ScriptCall[JobPage]:
    """Read the job with the given id, or all jobs if no id is given."""
    return calls.operations.jobs(prefix, job_id, cursor, _decode_page)


def read_open_jobs(prefix: str) -> calls.ScriptCall[JobPage]:
    """Read the jobs that haven't ended."""
    return calls.operations.jobs(prefix, "", "0", _decode_page, only_open=True)


def _current_entry_id(prefix: str) -> calls.ScriptCall[str]:
    """Read a shard's current time, formatted as an entry id."""
    return calls.inspection.trend(prefix, 1, 0, lambda reply: f"{reply[0]}-0")


def _get_filter_class(kind: JobKind) -> type[HaltFilter | DeadLetterFilter]:
    return HaltFilter if kind in ("resume", "retry", "cancel") else DeadLetterFilter


def encode_job(job: BulkJob) -> str:
    """Encode a job as JSON, omitting unset options that older workers may not support."""
    fields = with_old_keys(BulkJob, dataclasses.asdict(job))
    if not job.to_tail:
        del fields["to_tail"]
    criteria = with_old_keys(type(job.filter), fields["wanted"])
    fields["wanted"] = {name: value for name, value in criteria.items() if value is not None}
    return json.dumps(fields, default=_json_default)


def _json_default(value: datetime.datetime | Iterable[str]) -> str | list[str]:
    return value.isoformat() if isinstance(value, datetime.datetime) else list(value)


def _decode_job(encoded: bytes) -> BulkJob | None:
    """Decode a job, or return None if it is malformed or needs a newer version."""
    try:
        fields = json.loads(encoded)
        criteria = {
            name: _decode_filter_field(name, value) for name, value in fields.pop("wanted").items()
        }
        # The constructors accept the old names, under which the fields are stored.
        return BulkJob(**fields, filter=_get_filter_class(fields["kind"])(**criteria))
    except (GroupQueueError, ValueError, TypeError, LookupError, AttributeError):
        return None


def _decode_filter_field(name: str, value: Any) -> Any:
    if name in ("since", "until"):
        return datetime.datetime.fromisoformat(value)
    return tuple(value) if isinstance(value, list) else value


def _decode_page(reply: Any) -> JobPage:
    cursor, rows, tracked = reply
    stored = {decode_text(job_id): calls.common.pairs_to_dict(fields) for job_id, fields in rows}
    jobs = [_decode_view(job_id, fields) for job_id, fields in stored.items()]
    return JobPage(
        decode_text(cursor),
        tuple(sorted(jobs, key=lambda job: (job.since, job.id))),
        {
            message_id.decode(errors="surrogateescape"): group.decode(errors="surrogateescape")
            for message_id, group in zip(tracked[::2], tracked[1::2], strict=True)
        },
        {job_id: _decode_unlogged(fields) for job_id, fields in stored.items()},
    )


def _decode_unlogged(fields: dict[str, bytes]) -> int:
    """Return how many of a job's changes have not been written to the audit log yet.

    This number is stored after the `Progress` counters. Older versions of groupqueue ignore it.
    """
    extra = fields.get("progress", b"").split()[len(Progress._fields) :]
    return decode_int(extra[0]) if extra else 0


def _decode_view(job_id: str, fields: dict[str, bytes]) -> JobView:
    state = decode_text(fields.get("state", b""))
    ended_ms = decode_int(fields.get("ended"))
    progress = Progress(*map(decode_int, fields.get("progress", b"").split()[:6]))
    return JobView(
        id=job_id,
        request=_decode_job(fields.get("asked", b"")),
        state=state,  # type: ignore[arg-type]
        since=from_epoch_ms(decode_int(fields.get("since"))),
        ended=from_epoch_ms(ended_ms) if ended_ms else None,
        error=decode_text(fields.get("error", b"")),
        cutoff=decode_text(fields.get("upto", b"0-0")),
        **progress._asdict(),
    )


# The order of jobs and actions ---------------------------------------------------------
# A job takes time, and may be waiting for a worker. An action *overtakes* it by starting, restoring
# or deleting a message that the job hasn't reached yet. A job is *slow* if it has a rate limit, or
# waits for one that has. That can take hours, so it only delays the actions that would defeat it.


class Change(NamedTuple):
    """What an action is about to do."""

    kind: Literal["release", "start", "rate", "cancel", "purge", "redrive", "drop"]
    """To "release" is to let messages start that were waiting for any reason. To "start" the
    queue releases all but those that are paused."""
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
        case "cancel", "release" | "start" | "redrive":
            # Unless one group has been read, the job's messages may wait behind any topic.
            return overlaps or (is_quick and not change.group)
        case "cancel", "cancel" | "rate":  # These can release messages, but can also be urgent.
            return is_quick and (overlaps or not change.group)
        case "redrive", "release" | "start":
            # A later step of any topic could pass the redriven one.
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
