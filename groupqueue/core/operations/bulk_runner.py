"""How does a worker carry out an operator's job, call by call?

Nothing is harmed when a job is begun anew after its worker's death: what is done is not found any
more, as groups have gone on and dead letters are gone.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import zip_longest
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.dead_letter_ids import entry_sort_key, parse_cutoff
from groupqueue.core.inspection.message_status import (
    HANDLED,
    MessageStatus,
    read_queued_statuses,
    scan_dead_letters,
)
from groupqueue.core.inspection.snapshot import HeldGroups, decode_held_groups
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.operations.bulk_jobs import BulkJob, JobState, JobView, Progress, read_jobs
from groupqueue.core.operations.dead_letters import (
    DEAD_LETTERS_PER_CALL,
    find_dead_letters,
    redrive_paused,
)
from groupqueue.core.operations.halted_groups import HaltFilter, find_halted, resume_halted
from groupqueue.core.router import ShardOperation, Shards
from groupqueue.exceptions import GroupQueueError, ServerOutOfMemory, ServerUnavailable, WrongShards

TRANSIENT_ERRORS = (ServerUnavailable, ServerOutOfMemory, WrongShards)
"""After these a job is begun anew; other errors are those of a single group."""
LOOK_EVERY_SECONDS = 2.0
LONGEST_PAUSE_SECONDS = 30.0
LONGEST_WATCH_SECONDS = 3600.0
"""For so long a job waits until all messages that it sent on their way were tried."""


class _Step(NamedTuple):
    """What is done at once: one group, or some dead letters to drop."""

    act: Flow[int]
    size: int
    messages: Sequence[tuple[str, str]] = ()
    """The messages that this sends on their way, by group and id."""


class _Over(Exception):
    """The job has ended, or another worker carries it out."""


class _Moved(GroupQueueError):
    """The number of shards has changed, and with it the dead letters' entry ids: ask anew."""


def run_job(shards: Shards, codec: Codec, job_id: str, worker_id: str) -> Flow[None]:
    """Carry out a job to its end, unless another living worker does; raises only OUTAGES."""
    run = _Run(shards, codec, job_id, worker_id)
    with contextlib.suppress(_Over):
        try:
            yield from run.to_the_end()
        except TRANSIENT_ERRORS:
            raise
        except GroupQueueError as error:
            run.error = str(error)
            yield from run.tell("failed")


class _Run:
    """One worker's work on one job."""

    def __init__(self, shards: Shards, codec: Codec, job_id: str, worker_id: str) -> None:
        self.error = ""
        self._shards = shards
        self._codec = codec
        self._job_id = job_id
        self._worker_id = worker_id
        self._progress = Progress()
        self._watched: dict[str, str] = {}
        """The groups of the messages of which it is not known yet what becomes of them, by id."""
        self._upto: dict[int, str] = {}
        self._newest_deaths: dict[int, str] = {}
        self._failed_for_good = 0
        self._unwatched_seconds = 0.0

    def tell(
        self, state: JobState | None = None, messages: Sequence[tuple[str, str]] = ()
    ) -> Flow[None]:
        """Say how far the job is, and which messages come next; raises _Over."""
        progress = " ".join(map(str, self._progress)) if self._progress.total or self.error else ""
        for chunk in calls.chunked(messages, calls.MAX_TRACKED_PER_CALL) if messages else [()]:
            advance = partial(
                calls.advance,
                job_id=self._job_id,
                worker_id=self._worker_id,
                state=state or "",
                progress=progress,
                error=self.error,
                messages=chunk,
            )
            if (yield from self._shards.at(0, advance)) != "ok":
                raise _Over

    def to_the_end(self) -> Flow[None]:
        """Do all that is asked for, and look what becomes of it."""
        yield from self.tell()
        job = yield from self._wait_for_turn()
        self._progress = Progress(*(getattr(job, name) for name in Progress._fields))
        if job.asked is None:
            raise GroupQueueError("a newer version of groupqueue is needed for this job")
        self._upto = parse_cutoff(job.upto)
        self._newest_deaths = dict(self._upto)
        parts = yield from self._shards.each(partial(self._steps, job, job.asked))
        # The shards take turns, so that their servers share the load.
        steps = [step for turn in zip_longest(*parts) for step in turn if step]
        left = sum(step.size for step in steps)
        total = max(job.total, left)
        self._progress = Progress(total=total, done=total - left)
        yield from self._take_over(
            {identifier for step in steps for _, identifier in step.messages}
        )
        for step in steps:
            yield from self.tell("running", step.messages)
            yield from self._take(step)
            if job.asked.per_second:
                yield from self._rest(step.size / job.asked.per_second)
        yield from self._watch()
        yield from self.tell("done")

    def _wait_for_turn(self) -> Flow[JobView]:
        """Let earlier jobs for dead letters be done: "redrive these, drop the rest" is an order."""
        while True:
            page = yield from self._shards.at(0, read_jobs)
            mine = next((job for job in page.jobs if job.id == self._job_id), None)
            if mine is None:
                raise _Over
            earlier = page.jobs[: page.jobs.index(mine)]
            if not _is_about_letters(mine) or all(
                job.is_through for job in earlier if _is_about_letters(job)
            ):
                return mine
            yield LOOK_EVERY_SECONDS
            yield from self.tell()

    # What is to be done ----------------------------------------------------------------

    def _steps(self, job: JobView, asked: BulkJob, prefix: str) -> Flow[list[_Step]]:
        """Return what there is to do in a shard, of what there was when the job was asked for."""
        shard = self._shards.number(prefix)
        if isinstance(asked.wanted, HaltFilter):
            # `since` is by the clock of shard 0.
            upto = self._upto.get(shard) if shard else None
            since = from_epoch_ms(entry_sort_key(upto)[0]) if upto else job.since
            return [
                _Step(resume_halted(self._shards, [group], None), 1, [(group.group, group.head_id)])
                for group in (yield from find_halted(prefix, self._codec, asked.wanted))
                if group.held_since and group.held_since <= since
            ]
        self._refuse_other_shards()
        wanted = asked.wanted.in_shard(shard)
        letters = yield from find_dead_letters(prefix, self._codec, wanted, upto=self._upto[shard])
        if asked.kind == "drop":
            entries = [entry for of_group in letters.values() for entry in of_group]
            most = min(calls.MAX_DROPPED_PER_CALL, max(1, int(asked.per_second or 10**6)))
            return [
                _Step(self._by_entries(shard, partial(calls.drop, entries=chunk)), len(chunk))
                for chunk in calls.chunked(entries, most)
            ]
        why = f"its dead letters are being put back by job {job.id}"
        # A worker has died while it did that.
        interrupted = (yield from self._paused_for(prefix, why)) if job.total else set[str]()
        return [
            self._redrive(shard, group, letters.get(group, {}), why, is_paused=group in interrupted)
            for group in dict.fromkeys((*interrupted, *letters))
        ]

    def _redrive(
        self, shard: int, group: str, letters: dict[str, str], why: str, *, is_paused: bool
    ) -> _Step:
        entries = list(letters)
        make: ShardOperation[int] = partial(calls.redrive, entries=entries)
        if is_paused or len(entries) > DEAD_LETTERS_PER_CALL:
            make = partial(redrive_paused, group=group, entries=entries, why=why)
        messages = [(group, identifier) for identifier in letters.values()]
        return _Step(self._by_entries(shard, make), len(entries), messages)

    def _by_entries(self, shard: int, make: ShardOperation[int]) -> Flow[int]:
        def unless_moved(prefix: str) -> calls.ScriptCall[int] | Flow[int]:
            self._refuse_other_shards()
            return make(prefix)

        return self._shards.at(shard, unless_moved)

    def _refuse_other_shards(self) -> None:
        layout = self._shards.layout
        if layout.is_changing or layout.shards != len(self._upto):
            raise _Moved

    def _paused_for(self, prefix: str, why: str) -> Flow[set[str]]:
        found, cursor = set[str](), "0"
        while cursor:
            page: HeldGroups = yield calls.held(
                prefix, cursor, calls.MAX_GROUPS_LISTED_PER_CALL, decode_held_groups
            )
            cursor = page.cursor
            found |= {group.group for group in page.groups if group.held_reason == why}
        return found

    def _take(self, step: _Step) -> Flow[None]:
        """Take a step; a single group's error does not end the job."""
        try:
            yield from step.act
        except (*TRANSIENT_ERRORS, _Moved):
            raise
        except GroupQueueError as error:
            self.error = str(error)
            self._progress = self._progress._replace(failed=self._progress.failed + step.size)
        else:
            self._progress = self._progress._replace(done=self._progress.done + step.size)
            self._watched |= {identifier: group for group, identifier in step.messages}

    # What becomes of it ----------------------------------------------------------------

    def _take_over(self, still_to_do: Iterable[str]) -> Flow[None]:
        """Watch the messages, too, that a worker sent on their way which has died since."""
        cursor = "0" if self._progress.done else ""
        while cursor:
            read = partial(read_jobs, job_id=self._job_id, cursor=cursor)
            page = yield from self._shards.at(0, read)
            self._watched |= page.messages
            cursor = page.cursor if page.cursor != "0" else ""
        for identifier in still_to_do:
            self._watched.pop(identifier, None)

    def _rest(self, seconds: float) -> Flow[None]:
        """Pause, and look now and then what has become of the messages."""
        while seconds > 0:
            pause = min(seconds, LOOK_EVERY_SECONDS)
            yield pause
            seconds -= pause
            self._unwatched_seconds += pause
            if self._unwatched_seconds >= LOOK_EVERY_SECONDS:
                self._unwatched_seconds = 0.0
                yield from self._look()

    def _watch(self) -> Flow[None]:
        """Look until every message was tried."""
        pause, waited = 0.5, 0.0
        yield from self._look()
        while self._progress.waiting and waited < LONGEST_WATCH_SECONDS:
            yield pause
            waited += pause
            pause = min(2 * pause, LONGEST_PAUSE_SECONDS)
            yield from self._look()

    def _look(self) -> Flow[None]:
        """Count what has become of the messages since the last time."""
        messages = [(group, identifier) for identifier, group in self._watched.items()]
        fates = yield from self._shards.of_groups(
            [group for group, _ in messages],
            lambda prefix, numbers: read_queued_statuses(
                prefix, [messages[each] for each in numbers]
            ),
        )
        # For all of them: one that dies between two looks was alive at the first, and is watched.
        deaths: dict[str, MessageStatus] = {}
        for part in (yield from self._shards.each(self._new_deaths)):
            deaths |= part
        states = Counter[str]()
        for (_, identifier), known in zip(messages, fates, strict=True):
            fate = deaths.get(identifier, known or HANDLED)
            states[fate.state] += 1
            if fate.state in ("handled", "halted", "dead"):
                del self._watched[identifier]
        self._failed_for_good += states["halted"] + states["dead"]
        self._progress = self._progress._replace(
            handled=self._progress.handled + states["handled"],
            failed_again=self._failed_for_good + states["retried"],
            waiting=states["waiting"] + states["trying"],
        )
        yield from self.tell()

    def _new_deaths(self, prefix: str) -> Flow[dict[str, MessageStatus]]:
        shard = self._shards.number(prefix)
        after = self._newest_deaths.get(shard, "")
        fates, self._newest_deaths[shard] = yield from scan_dead_letters(
            prefix, self._watched, after=after
        )
        return fates


def _is_about_letters(job: JobView) -> bool:
    return job.asked is None or job.asked.kind != "resume"
