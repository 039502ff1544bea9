"""Divide a bulk resume, retry, cancel, redrive or drop into steps.

`foreground_bulk_runner` runs the steps in the calling process, and `bulk_runner` runs them in a
worker. A job has a step for each group or message, so that each can fail alone, but it first tries
consecutive steps together, as a *batch*.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.calls.tasks import Cancellation
from groupqueue.core.inspection.dead_letter_reader import DeadLetterRef, split_by_group
from groupqueue.core.inspection.error_summary import find_retrying
from groupqueue.core.inspection.explanations import Explanation, decode_explanation
from groupqueue.core.inspection.halted_group_finder import find_held, get_stored_name
from groupqueue.core.inspection.snapshot import (
    GroupView,
    read_groups,
)
from groupqueue.core.operations.bulk_jobs import BulkJob
from groupqueue.core.operations.cancellation import Canceller
from groupqueue.core.operations.redrive_guard import RedriveGuard
from groupqueue.core.shard_router import ShardOperation
from groupqueue.exceptions import InvalidArgument

# Stored in Redis and compared to recognize an interrupted redrive, so it must not change.
PAUSE_REASON = "its dead letters are being put back"
_MISSING_ENTRY = "0-0"


class PartlyRedriven(InvalidArgument):
    """One of a step's groups was refused, after others had been redriven."""

    count = 0
    """The number of dead letters that were redriven."""


class Step(NamedTuple):
    """A unit of work on one shard. Runners only sleep or stop between steps."""

    run: ShardOperation[Any]
    """A function that runs the step, given the shard's key prefix.

    Its result is the number of groups or dead letters changed.
    """
    size: int
    """The number of groups or dead letters, for progress and rate limiting."""
    messages: Sequence[tuple[str, str]] = ()
    """The (group, id) pairs of the messages that become deliverable again."""
    groups: Collection[str] = ()
    """The groups that the step affects, for the audit log."""
    removed_ids: Collection[str] = ()
    """The ids of the messages that the step deletes."""
    redriven: Sequence[DeadLetterRef] = ()
    """The dead letters that the step redrives."""
    is_mergeable: bool = False
    """Whether the step is a redrive that can share its calls with others."""

    @property
    def message_ids(self) -> list[str]:
        """The messages that the step affects, for the audit log."""
        return [*self.removed_ids, *(message_id for _group, message_id in self.messages)]

    def without(self, left: Collection[DeadLetterRef]) -> Step:
        """Describe what a step has done, given the dead letters that a guard has left."""
        redriven = [ref for ref in self.redriven if ref not in left]
        return _redrive_step(redriven, None) if len(redriven) < len(self.redriven) else self

    def perform(self, prefix: str) -> Flow[int]:
        """Run the step within a flow that has already been routed to its shard."""
        work = self.run(prefix)
        return int((yield work) if isinstance(work, ScriptCall) else (yield from work))


def plan_resume(group: GroupView) -> Step:
    """Return a step that resumes a group if it is still halted by the same failure."""
    run = partial(calls.operations.resume, group=get_stored_name(group), halted_at=group.held_since)
    return Step(run, 1, [(group.group, group.head_id)], [group.group])


def plan_retries(prefix: str, topic: str, failed_ms: int) -> Flow[list[Step]]:
    """Return a step for each group that is backing off from a failure of the topic."""
    steps, retry = [], partial(calls.operations.retry, failed_ms=failed_ms)
    names = yield from find_retrying(prefix, topic, failed_ms)
    for chunk in calls.common.chunked(names, calls.inspection.MAX_GROUPS_LISTED_PER_CALL):
        for view in (yield from read_groups(prefix, chunk)):
            if view.state == "parked" and not view.paused_topic:
                run = partial(retry, group=get_stored_name(view))
                steps.append(Step(run, 1, [(view.group, view.head_id)], [view.group]))
    return steps


def plan_cancellation(canceller: Canceller, request: Cancellation) -> Step:
    """Return a step that cancels a message, unless it is leased."""

    def run(prefix: str) -> Flow[int]:
        statuses = yield from canceller.cancel_on_shard(prefix, [request])
        return statuses.count("ok")

    return Step(run, 1, groups=[request.group], removed_ids=[request.id])


def plan_dead_letters(
    job: BulkJob,
    refs: Sequence[DeadLetterRef],
    *,
    isolate_groups: bool = False,
    pause_reason: str = PAUSE_REASON,
    interrupted: Collection[str] = (),
    guard: RedriveGuard | None = None,
) -> Iterator[Step]:
    """Yield the steps that redrive or drop dead letters of one shard.

    Args:
        job: The operation and its options.
        refs: The dead letters, oldest first.
        isolate_groups: Whether to redrive each group in a separate step, to isolate failures.
        pause_reason: The reason to store if a group has to be paused.
        interrupted: Groups that an interrupted attempt left paused with `pause_reason`.
        guard: Decides, when a step runs, which of its dead letters to leave.
    """
    size = (
        calls.dead_letters.MAX_DROPPED_PER_CALL
        if job.kind == "drop"
        else calls.dead_letters.MAX_REDRIVEN_PER_CALL
    )
    if job.per_second:
        size = min(size, max(1, int(job.per_second)))
    if job.kind == "drop":
        for chunk in calls.common.chunked(refs, size):
            run = partial(calls.dead_letters.drop, entries=[ref.entry for ref in chunk])
            ids = [ref.message_id for ref in chunk]
            yield Step(run, len(chunk), groups={ref.group for ref in chunk}, removed_ids=ids)
    elif job.to_tail:
        for sequence in split_by_group(refs).values() if isolate_groups else [refs]:
            for chunk in calls.common.chunked(sequence, size):
                yield _redrive_step(chunk, guard, to_tail=True)
    else:
        yield from _plan_front(
            refs, 1 if isolate_groups else size, pause_reason, interrupted, guard
        )


def batch_steps(steps: Iterable[Step], max_size: int) -> Iterator[list[Step]]:
    """Yield consecutive mergeable steps together, up to a total size, and any other step alone."""
    batch: list[Step] = []
    size = 0
    for step in steps:
        fits = step.is_mergeable and size + step.size <= max_size
        if batch and not (fits and batch[0].is_mergeable):
            yield batch
            batch = []
            size = 0
        batch.append(step)
        size += step.size
    if batch:
        yield batch


def merge_redrives(steps: Iterable[Step], guard: RedriveGuard, *, to_tail: bool) -> Step:
    """Return one step that does the work of a batch."""
    return _redrive_step([ref for step in steps for ref in step.redriven], guard, to_tail=to_tail)


def find_paused_groups(prefix: str, reason: str) -> Flow[set[str]]:
    """Return the groups of one shard that are paused with the given reason."""
    groups = yield from find_held(prefix, lambda group: group.held_reason == reason)
    return {group.group for group in groups}


def _plan_front(
    refs: Sequence[DeadLetterRef],
    size: int,
    pause_reason: str,
    interrupted: Collection[str],
    guard: RedriveGuard | None,
) -> Iterator[Step]:
    """Yield steps that redrive dead letters to the front of their groups.

    All of a group's dead letters go in one step, so that the group can't be claimed while only some
    of them have been restored.
    """
    by_group = split_by_group(refs)
    batch: list[DeadLetterRef] = []
    for group in dict.fromkeys((*interrupted, *by_group)):
        group_refs = by_group.get(group, [])
        if batch and len(batch) + len(group_refs) > size:
            yield _redrive_step(batch, guard)
            batch = []
        if group in interrupted or len(group_refs) > calls.dead_letters.MAX_REDRIVEN_PER_CALL:
            run = partial(_redrive_paused, group_refs, guard, group=group, reason=pause_reason)
            yield _redrive_step(group_refs, guard)._replace(run=run, is_mergeable=False)
        else:
            batch += group_refs
    if batch:
        yield _redrive_step(batch, guard)


def _redrive_step(
    refs: Sequence[DeadLetterRef], guard: RedriveGuard | None, *, to_tail: bool = False
) -> Step:
    messages = [(ref.group, ref.message_id) for ref in refs]
    run = partial(_redrive, refs, guard, to_tail=to_tail)
    return Step(run, len(refs), messages, dict(messages).keys(), redriven=refs, is_mergeable=True)


def _redrive(
    refs: Sequence[DeadLetterRef], guard: RedriveGuard | None, prefix: str, *, to_tail: bool = False
) -> Flow[int]:
    """Redrive up to 100 dead letters. That takes several calls if their groups are long."""
    redriven = 0
    total = len(refs)
    calls_left = len({ref.group for ref in refs})  # Each call completes at least one group.
    while calls_left:
        last_seen = ""
        if guard:
            refs = yield from guard.admit(prefix, refs)
            last_seen = guard.cursor if any(ref.cause_id for ref in refs) else ""
        entries = [ref.entry for ref in refs]
        if not entries:
            break
        try:
            count = yield calls.dead_letters.redrive(
                prefix, entries, to_tail=to_tail, last_seen=last_seen
            )
        except calls.dead_letters.UnseenDeadLetters:
            continue
        except calls.dead_letters.OvertakingEntries as overtaking:
            if not guard:
                raise
            guard.leave(ref for ref in refs if ref.entry in overtaking.args)
            refs = [ref for ref in refs if ref.entry not in overtaking.args]
            continue
        except InvalidArgument as cause:
            if not redriven:
                raise
            error = PartlyRedriven(*cause.args)
            error.count = redriven
            raise error from cause
        redriven += count
        calls_left -= 1
        if not count or count == len(entries) or redriven == total:
            break
    return redriven


def _redrive_paused(
    refs: Sequence[DeadLetterRef],
    guard: RedriveGuard | None,
    prefix: str,
    *,
    group: str,
    reason: str,
) -> Flow[int]:
    """Redrive a group's dead letters in several calls, pausing the group until all are done."""
    if not group:
        return 0  # Entries without a group are malformed.
    # Leave no pause behind if redriving is impossible, as when a durable queue's database is down.
    yield calls.dead_letters.redrive(prefix, [_MISSING_ENTRY])
    owns_pause = yield calls.operations.pause(prefix, group, reason)
    if not owns_pause:
        # Resume a group paused by an interrupted redrive, but not one paused by an operator.
        explanation: Explanation = yield calls.inspection.explain(prefix, group, decode_explanation)
        owns_pause = explanation.group.held_reason == reason
    redriven = 0
    if guard:
        refs = yield from guard.admit(prefix, refs)
    ordered = sorted(refs, key=attrgetter("order"))
    chunks = list(calls.common.chunked(ordered, calls.dead_letters.MAX_REDRIVEN_PER_CALL))
    try:
        for chunk in reversed(chunks):  # Each goes ahead of the last, so no call has to go deep.
            redriven += yield from _redrive(chunk, guard, prefix)
    except (
        InvalidArgument
    ):  # The first chunk was refused. The earlier messages must be able to run.
        if owns_pause:
            yield calls.operations.resume(prefix, group)
        raise
    if owns_pause:
        yield calls.operations.resume(prefix, group)
    return redriven
