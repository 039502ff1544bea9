"""What is a job that operators leave to the workers, and how far is it?"""

from __future__ import annotations

import dataclasses
import datetime
import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, get_args

from groupqueue.core import calls
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.details import LetterFilter
from groupqueue.core.inspection.snapshot import decode_int, decode_text
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.operations.halted_groups import HaltFilter
from groupqueue.exceptions import GroupQueueError, InvalidArgument

JobKind = Literal["resume", "redrive", "drop"]
JobState = Literal["waiting", "running", "stopped", "done", "failed"]


@dataclass(frozen=True, slots=True, kw_only=True)
class BulkJob:
    """Many halted groups to resume, or many dead letters to redrive or drop."""

    kind: JobKind
    wanted: HaltFilter | LetterFilter
    """Selects halted groups to resume, else dead letters."""
    per_second: float | None = None
    """How many a second, at most; None for no limit."""
    who: str = ""
    why: str = ""

    def __post_init__(self) -> None:
        if self.kind not in get_args(JobKind):
            raise InvalidArgument(f"kind={self.kind!r}: it is {', '.join(get_args(JobKind))}")
        if type(self.wanted) is not _filter_of(self.kind):
            raise InvalidArgument(f"{self.kind} takes a {_filter_of(self.kind).__name__}")
        calls.validate_per_second(self.per_second)


class Progress(NamedTuple):
    """How far a job is; of groups when they are resumed, else of dead letters."""

    total: int = 0
    """How many there were when a worker began; 0 before."""
    done: int = 0
    failed: int = 0
    """With how many it did not work; they stay as they were."""
    handled: int = 0
    """How many of the messages that were sent on their way have left the queue since."""
    failed_again: int = 0
    """How many of them have failed again since, or were set aside."""
    waiting: int = 0
    """How many of them no worker has tried yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobView:
    """A job, and how far it is."""

    id: str
    asked: BulkJob | None
    """What was asked for; None if this version does not understand it."""
    state: JobState
    """waiting: no worker has begun. stopped: by an operator. failed: `error` says why."""
    total: int
    done: int
    failed: int
    handled: int
    failed_again: int
    waiting: int
    """This and the numbers above: see `Progress`."""
    since: datetime.datetime
    """When it was asked for. It leaves alone what was halted or set aside later."""
    ended: datetime.datetime | None
    error: str
    """The last error."""
    upto: str
    """The entry id of the newest dead letter at that time; with several shards one for each."""

    @property
    def is_open(self) -> bool:
        """Whether it has not ended."""
        return self.ended is None

    @property
    def is_through(self) -> bool:
        """Whether all is done, but for looking what becomes of the messages."""
        return not self.is_open or (
            self.state == "running" and self.done + self.failed >= self.total
        )


def submit_job(prefix: str, job: BulkJob, upto: str = "") -> calls.Flow[str]:
    """Leave a job to the workers; return its id."""
    job_id = new_id()
    if not (yield calls.submit(prefix, job_id, encode_job(job), upto)):
        raise InvalidArgument("100 jobs are open already: stop some, or wait until they have ended")
    return job_id


class JobPage(NamedTuple):
    """The jobs, or one of them with a page of the messages that it has sent on their way."""

    cursor: str
    """With this the next page can be read; "0" after the last one."""
    jobs: tuple[JobView, ...]
    """In the order in which they were asked for."""
    messages: dict[str, str]
    """The group of each message, by its id."""


def read_jobs(prefix: str, job_id: str = "", cursor: str = "0") -> calls.ScriptCall[JobPage]:
    """Read all jobs, or one of them."""
    return calls.jobs(prefix, job_id, cursor, _decode_page)


def _filter_of(kind: JobKind) -> type[HaltFilter | LetterFilter]:
    return HaltFilter if kind == "resume" else LetterFilter


def encode_job(job: BulkJob) -> str:
    """Return a job as JSON, without what was left out: an older worker need not know of it."""
    fields = dataclasses.asdict(job)
    fields["wanted"] = {name: each for name, each in fields["wanted"].items() if each is not None}
    return json.dumps(fields, default=_plain)


def _plain(value: datetime.datetime | Iterable[str]) -> str | list[str]:
    return value.isoformat() if isinstance(value, datetime.datetime) else list(value)


def _read(text_: bytes) -> BulkJob | None:
    """Read a job; None for what a later version, or another program, may have written."""
    try:
        fields = json.loads(text_)
        wanted = {name: _restored(name, value) for name, value in fields.pop("wanted").items()}
        return BulkJob(**fields, wanted=_filter_of(fields["kind"])(**wanted))
    except (GroupQueueError, ValueError, TypeError, LookupError, AttributeError):
        return None


def _restored(name: str, value: Any) -> Any:
    if name in ("since", "until"):
        return datetime.datetime.fromisoformat(value)
    return tuple(value) if isinstance(value, list) else value


def _decode_page(reply: Any) -> JobPage:
    cursor, rows, followed = reply
    found = [_view(decode_text(job_id), calls.pairs_to_dict(fields)) for job_id, fields in rows]
    return JobPage(
        decode_text(cursor),
        tuple(sorted(found, key=lambda job: (job.since, job.id))),
        {
            identifier.decode(errors="surrogateescape"): group.decode(errors="surrogateescape")
            for identifier, group in zip(followed[::2], followed[1::2], strict=True)
        },
    )


def _view(job_id: str, told: dict[str, bytes]) -> JobView:
    state = decode_text(told.get("state", b""))
    ended_ms = decode_int(told.get("ended"))
    progress = Progress(*map(decode_int, told.get("progress", b"").split()[:6]))
    return JobView(
        id=job_id,
        asked=_read(told.get("asked", b"")),
        state=state,  # type: ignore[arg-type]
        since=from_epoch_ms(decode_int(told.get("since"))),
        ended=from_epoch_ms(ended_ms) if ended_ms else None,
        error=decode_text(told.get("error", b"")),
        upto=decode_text(told.get("upto", b"0-0")),
        **progress._asdict(),
    )
