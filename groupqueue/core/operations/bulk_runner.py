"""Run a bulk job in a worker or a command.

Restarting a job after a crash is safe, because groups and dead letters that were already processed
no longer match its filter.
"""

from __future__ import annotations

import contextlib
import datetime
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import zip_longest
from typing import NamedTuple, TypeVar

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.tasks import Cancellation
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.dead_letter_ids import entry_sort_key, parse_cutoff
from groupqueue.core.inspection.dead_letter_reader import DeadLetterReader, DeadLetterRef
from groupqueue.core.inspection.error_summary import find_retrying
from groupqueue.core.inspection.halted_group_finder import HaltFilter, find_halted
from groupqueue.core.inspection.message_status import (
    MessageStatus,
    read_queued_statuses,
    scan_dead_letters,
)
from groupqueue.core.messages import SUBGROUP_SEPARATOR, from_epoch_ms
from groupqueue.core.operations import cancellation
from groupqueue.core.operations.audit_log import Action, add_message_ids, record_action
from groupqueue.core.operations.bulk_jobs import (
    BulkJob,
    JobState,
    JobView,
    Progress,
    find_predecessors,
    read_jobs,
)
from groupqueue.core.operations.bulk_planner import (
    PAUSE_REASON,
    PartlyRedriven,
    Step,
    batch_steps,
    find_paused_groups,
    merge_redrives,
    plan_cancellation,
    plan_dead_letters,
    plan_resume,
    plan_retries,
)
from groupqueue.core.operations.cancellation import Canceller, GetResultMs, find_messages
from groupqueue.core.operations.dead_steps import describe_orphans, find_deleted
from groupqueue.core.operations.redrive_guard import RedriveGuard, describe_left
from groupqueue.core.shard_router import Shards
from groupqueue.exceptions import GroupQueueError, ServerOutOfMemory, ServerUnavailable, WrongShards

T = TypeVar("T")

TRANSIENT_ERRORS = (ServerUnavailable, ServerOutOfMemory, WrongShards)
"""Errors that cause the job to restart. Any other error fails only the current step."""
POLL_INTERVAL_SECONDS = 2.0
MAX_POLL_INTERVAL_SECONDS = 30.0
MAX_TRACKING_SECONDS = 3600.0
"""How long a job waits for its resumed or redriven messages to be attempted."""
MAX_BURST_SECONDS = 0.1
"""A batch of a job with a rate limit has no more than the work of this much time."""
LEASE_WAITS_SECONDS = (0.25, 1.25)
"""The waits before trying again to cancel a leased message, which its worker may yet give back."""
_TOO_LATE = "Too late to cancel: %d. They were already claimed or finished."
_SUBGROUP_SEPARATOR = SUBGROUP_SEPARATOR.decode(errors="surrogateescape")


class _JobLost(Exception):
    """This worker must give up the job, because it has ended or another worker has taken over."""


class _LayoutChanged(GroupQueueError):
    """Resharding has changed the entry ids of the dead letters. Submit the job again."""


class _Batch(NamedTuple):
    """Steps that run together. The job only reports its progress, or stops, between batches."""

    steps: Sequence[Step]
    flow: Flow[None]
    """Runs the steps, and records the outcome of each."""


def run_job(
    shards: Shards,
    codec: Codec,
    job_id: str,
    worker_id: str,
    *,
    should_hand_over: Callable[[], bool] = lambda: False,
    now: datetime.datetime | None = None,
    get_result_ms: GetResultMs = lambda _topic, _payload: None,
    dedup_ms: int = 0,
    waits_for_outcomes: bool = True,
) -> Flow[None]:
    """Run a job unless another live worker has claimed it.

    Only the exceptions in TRANSIENT_ERRORS are raised.

    Args:
        shards: The queue's shards.
        codec: The queue's codec.
        job_id: Id of the job.
        worker_id: Id of the worker that runs it.
        should_hand_over: Called after each batch and before each wait. If it returns True, the job
            is left for another worker.
        now: The current time. Used to estimate how long other workers have already tracked the
            job's messages.
        get_result_ms: Tells a job that cancels tasks how long to keep their results.
        dedup_ms: The queue's DEDUP_WINDOW, which the cancellation of a task must outlast.
        waits_for_outcomes: Whether the job stays open until its messages have been attempted.
    """
    runner = _JobRunner(
        shards,
        codec,
        job_id,
        worker_id,
        should_hand_over,
        get_result_ms=get_result_ms,
        dedup_ms=dedup_ms,
    )
    with contextlib.suppress(_JobLost):
        try:
            yield from runner.run(now, waits_for_outcomes=waits_for_outcomes)
        except TRANSIENT_ERRORS:
            yield from runner.log_changes()
            raise
        except GroupQueueError as error:
            runner.error = str(error)
            yield from runner.report_progress("failed")
    yield from runner.log_changes()


class _JobRunner:
    """One worker's execution of a job."""

    def __init__(
        self,
        shards: Shards,
        codec: Codec,
        job_id: str,
        worker_id: str,
        should_hand_over: Callable[[], bool],
        *,
        get_result_ms: GetResultMs,
        dedup_ms: int,
    ) -> None:
        self.error = ""
        self._shards = shards
        self._codec = codec
        self._job_id = job_id
        self._worker_id = worker_id
        self._should_hand_over = should_hand_over
        self._get_result_ms = get_result_ms
        self._dedup_ms = dedup_ms
        self._progress = Progress()
        self._tracked: dict[str, str] = {}
        """Maps the id of each message whose outcome is still unknown to the message's group."""
        self._cutoffs: dict[int, str] = {}
        self._scan_cursors: dict[int, str] = {}
        self._failed_groups: set[str] = set()
        self._left: set[DeadLetterRef] = set()
        self._guards: list[RedriveGuard] = []
        self._orphans: set[DeadLetterRef] = set()
        """The selected steps whose failure may not have run."""
        self._leased: list[Cancellation] = []
        """The messages to cancel that a worker had claimed. They aren't counted yet."""
        self._too_late = 0
        self._failed_permanently = 0
        self._seconds_since_poll = 0.0
        self._definition: BulkJob | None = None
        self._cutoff_times: dict[str, int] = {}
        """When the job was submitted, by the clock of each shard."""
        self._unlogged_groups: set[str] = set()
        self._unlogged_ids: set[str] = set()
        self._unlogged = 0
        """The number of changes that are not in the audit log yet.

        It is stored with the job's progress, so that it isn't lost if another worker takes over.
        """
        self._stored_unlogged = 0

    def log_changes(self) -> Flow[None]:
        """Write an audit log entry with the number of changes made since the previous entry."""
        count, job = self._unlogged, self._definition
        if not (count and job):
            return
        # Reset the stored number first, so that no other worker logs the same changes.
        self._unlogged = 0
        try:
            if (yield from self._advance()) == "taken":
                count -= self._stored_unlogged  # The job's new holder logs these.
        except GroupQueueError:
            self._unlogged = count
            return
        self._stored_unlogged = 0
        if not count:
            return
        action = Action(
            action=job.kind,
            target=self._job_id,
            count=count,
            user=job.user,
            reason=job.reason,
            source="bulk job",
        )
        with contextlib.suppress(GroupQueueError):  # A damaged log must not fail the job.
            yield record_action(
                self._shards.prefix(0), action, self._unlogged_groups, self._unlogged_ids
            )
        self._unlogged_groups.clear()
        self._unlogged_ids.clear()

    def report_progress(
        self, state: JobState | None = None, messages: Sequence[tuple[str, str]] = ()
    ) -> Flow[None]:
        """Store the job's progress, and add `messages` to the messages that it tracks.

        Raise _JobLost if the job has ended or another worker has claimed it.
        """
        for chunk in (
            calls.common.chunked(messages, calls.operations.MAX_TRACKED_PER_CALL)
            if messages
            else [()]
        ):
            if (yield from self._advance(state, chunk)) != "ok":
                raise _JobLost
            self._stored_unlogged = self._unlogged

    def run(self, now: datetime.datetime | None, *, waits_for_outcomes: bool) -> Flow[None]:
        """Run all steps, then track the outcome of the affected messages."""
        yield from self.report_progress()
        job = yield from self._wait_for_earlier_jobs()
        self._progress = Progress(*(getattr(job, name) for name in Progress._fields))
        if job.request is None:
            raise GroupQueueError("a newer version of groupqueue is needed for this job")
        self._definition = job.request
        self._cutoffs = parse_cutoff(job.cutoff)
        self._scan_cursors = dict(self._cutoffs)
        plans = yield from self._shards.each(partial(self._plan_shard, job, job.request))
        # Interleave the shards so that their servers share the load.
        batches = [batch for row in zip_longest(*plans) for batch in row if batch]
        steps = [step for batch in batches for step in batch.steps]
        remaining = sum(step.size for step in steps)
        total = max(job.total, remaining)
        self._progress = Progress(total=total, done=total - remaining)
        if job.request.kind == "cancel":
            # A message that has left since the job was interrupted may have run.
            self._progress = Progress(total=total, done=min(job.done, total - remaining))
            self._record_too_late(total - remaining - self._progress.done)
        yield from self._restore_tracking(
            {message_id for step in steps for _, message_id in step.messages}
        )
        for batch in batches:
            messages = [message for step in batch.steps for message in step.messages]
            yield from self.report_progress("running", messages)
            changes_before = self._unlogged
            yield from batch.flow
            # A later job without a rate limit may have cancelled the same messages.
            was_needless = job.request.kind == "cancel" and self._unlogged == changes_before
            if job.request.per_second and not was_needless:
                yield from self.report_progress()  # The worker may exit during the pause.
                size = sum(step.size for step in batch.steps)
                yield from self._throttle(size / job.request.per_second)
            yield from self._hand_over_if_asked()
        yield from self._cancel_leased()
        yield from self.log_changes()
        if self._tracked:
            waited = _estimate_tracked_seconds(job, now) if waits_for_outcomes else math.inf
            yield from self._wait_for_outcomes(waited)
        yield from self.report_progress("done")

    def _hand_over_if_asked(self) -> Flow[None]:
        if self._should_hand_over():
            yield from self.report_progress()
            raise _JobLost

    def _advance(
        self, state: JobState | None = None, messages: Sequence[tuple[str, str]] = ()
    ) -> Flow[str]:
        counters = " ".join(map(str, (*self._progress, self._unlogged)))
        advance = partial(
            calls.operations.update_job,
            job_id=self._job_id,
            worker_id=self._worker_id,
            state=state or "",
            progress=counters if self._progress.total or self.error else "",
            error=self.error,
            messages=messages,
        )
        return self._shards.at(0, advance)

    def _wait_for_earlier_jobs(self) -> Flow[JobView]:
        """Wait for the jobs that this one would overtake, and return its state."""
        while True:
            page = yield from self._shards.at(0, read_jobs)
            current = next((job for job in page.jobs if job.id == self._job_id), None)
            if current is None:
                raise _JobLost
            if not find_predecessors(current, page.jobs):
                self._unlogged = self._stored_unlogged = page.unlogged[self._job_id]
                return current
            yield from self._hand_over_if_asked()
            yield POLL_INTERVAL_SECONDS
            yield from self.report_progress()

    # Planning and steps ----------------------------------------------------------------

    def _plan_shard(self, job: JobView, definition: BulkJob, prefix: str) -> Flow[list[_Batch]]:
        """Return the job's steps on one shard, in batches.

        The steps only cover groups that were already halted, or dead letters that already existed,
        when the job was submitted.
        """
        shard = self._shards.number(prefix)
        if isinstance(definition.filter, HaltFilter):
            # `job.since` uses shard 0's clock. The cutoff has the time on the other shards.
            entry = self._cutoffs.get(shard) if shard else None
            since = from_epoch_ms(entry_sort_key(entry)[0]) if entry else job.since
            topic, since_ms = definition.filter.topic or "", round(since.timestamp() * 1000)
            if definition.kind == "retry":
                self._cutoff_times[prefix] = since_ms
                steps = yield from plan_retries(prefix, topic, since_ms)
            elif definition.kind == "cancel":
                self._shards.check_not_resharding("a job")  # The scan would miss moving groups.
                if until := definition.filter.until:
                    since_ms = min(since_ms, round(until.timestamp() * 1000))
                found = find_messages(
                    prefix,
                    self._codec,
                    topic,
                    since_ms,
                    self._get_result_ms,
                    dedup_ms=self._dedup_ms,
                )
                size = _get_batch_size(definition, cancellation.MAX_BATCH_SIZE)
                return self._plan_cancellations((yield from found), size)
            else:
                halted = yield from find_halted(prefix, self._codec, definition.filter)
                steps = [
                    plan_resume(group)
                    for group in halted
                    if group.held_since and group.held_since <= since
                ]
            return [_Batch([step], self._run_for_group(step)) for step in steps]
        self._check_layout()
        reader = DeadLetterReader(prefix, self._codec, definition.filter.in_shard(shard))
        cutoff = entry_sort_key(self._cutoffs[shard])
        refs = [
            ref for ref in (yield from reader.read_refs()) if entry_sort_key(ref.entry) <= cutoff
        ]
        if definition.kind == "redrive":
            yield from self._report_orphans(prefix, refs)
        reason, interrupted = f"{PAUSE_REASON} by job {job.id}", set[str]()
        if job.total and definition.kind == "redrive":  # A previous worker started this job.
            interrupted = yield from find_paused_groups(prefix, reason)
        guard = RedriveGuard(self._codec, definition.filter, self._cutoffs[shard], self._left)
        self._guards.append(guard)
        plan = plan_dead_letters(
            definition,
            refs,
            isolate_groups=True,
            pause_reason=reason,
            interrupted=interrupted,
            guard=guard,
        )
        size = _get_batch_size(definition, calls.dead_letters.MAX_REDRIVEN_PER_CALL)
        process = partial(self._process_dead_letters, shard, guard, to_tail=definition.to_tail)
        return [_Batch(steps, process(steps)) for steps in batch_steps(plan, size)]

    def _report_orphans(self, prefix: str, refs: Sequence[DeadLetterRef]) -> Flow[None]:
        cause_ids = {ref.cause_id for ref in refs} - {"", *(ref.message_id for ref in refs)}
        deleted = yield from find_deleted(prefix, self._codec, cause_ids)
        self._orphans.update(ref for ref in refs if ref.cause_id in deleted)
        self.error = describe_orphans(self._orphans)

    def _plan_cancellations(
        self, found: Sequence[tuple[Cancellation, bytes]], size: int
    ) -> list[_Batch]:
        canceller = Canceller({request.id: list_name for request, list_name in found})
        batches = []
        for requests in calls.common.chunked([request for request, _list_name in found], size):
            steps = [plan_cancellation(canceller, request) for request in requests]
            batches.append(_Batch(steps, self._cancel(canceller, requests, steps)))
        return batches

    def _cancel(
        self, canceller: Canceller, requests: Sequence[Cancellation], steps: Sequence[Step]
    ) -> Flow[None]:
        """Cancel a batch of messages. If one of them fails, cancel the rest one at a time."""
        remaining = []
        try:
            yield from canceller.cancel(self._shards, requests)
        except TRANSIENT_ERRORS:
            raise
        except GroupQueueError:
            pass  # The message's own step reports the error.
        finally:  # A restarted job won't find these messages, so they must be counted now.
            for request, step in zip(requests, steps, strict=True):
                if status := canceller.statuses.get(request.id):
                    self._record_cancellation(request, step, status)
                else:
                    remaining.append((request, step))
        for request, step in remaining:
            try:
                yield from self._shards.run_for_group(request.group, step.run)
            except TRANSIENT_ERRORS:
                raise
            except GroupQueueError as error:
                self.error = str(error)
                self._record_failure(step)
            else:
                self._record_cancellation(request, step, canceller.statuses[request.id])

    def _cancel_leased(self) -> Flow[None]:
        """Cancel the messages that workers give back, and count the others as too late."""
        for seconds in LEASE_WAITS_SECONDS:
            if not self._leased:
                return
            yield from self.report_progress()
            yield seconds
            found = [(request, b"") for request in self._leased]
            self._leased = []
            for batch in self._plan_cancellations(found, cancellation.MAX_BATCH_SIZE):
                yield from self.report_progress()
                yield from batch.flow
        self._record_too_late(len(self._leased))

    def _record_cancellation(self, request: Cancellation, step: Step, status: str) -> None:
        if status == "leased":
            self._leased.append(request)
        elif status == "gone":
            self._record_too_late(1)
        else:
            self._record_success(step, changed=int(status == "ok"))

    def _record_too_late(self, count: int) -> None:
        self._too_late += count
        self._progress = self._progress._replace(failed=self._progress.failed + count)
        if count and self._too_late == self._progress.failed:  # Don't hide an error.
            self.error = _TOO_LATE % self._too_late

    def _process_dead_letters(
        self, shard: int, guard: RedriveGuard, steps: Sequence[Step], *, to_tail: bool
    ) -> Flow[None]:
        """Redrive or drop a batch of dead letters. If that fails, run its steps one at a time."""
        allowed = []
        for step in steps:
            if to_tail and not self._failed_groups.isdisjoint(step.groups):
                self._record_failure(step)  # These messages must not overtake the failed ones.
            else:
                allowed.append(step)
        if len(allowed) <= 1:
            for step in allowed:
                yield from self._run_step(step, self._run_on_shard(shard, step.perform))
            return

        merged = merge_redrives(allowed, guard, to_tail=to_tail)
        try:
            changed = yield from self._run_on_shard(shard, merged.perform)
        except (*TRANSIENT_ERRORS, _LayoutChanged):
            raise
        except GroupQueueError as error:
            changed = error.count if isinstance(error, PartlyRedriven) else 0
        else:
            self._record_success(merged, changed)
            return
        self._unlogged += changed
        for step in allowed:
            yield from self._process_dead_letters(shard, guard, [step], to_tail=to_tail)
            if changed and self._failed_groups.isdisjoint(step.groups):
                self._add_to_log(step)  # The batch may have left this step nothing to change.

    def _run_for_group(self, step: Step) -> Flow[None]:
        return self._run_step(step, self._shards.run_for_group(min(step.groups), step.run))

    def _run_on_shard(self, shard: int, operation: Callable[[str], Flow[T]]) -> Flow[T]:
        def run(prefix: str) -> Flow[T]:
            self._check_layout()
            return operation(prefix)

        return self._shards.at(shard, run)

    def _check_layout(self) -> None:
        layout = self._shards.layout
        if layout.is_changing or layout.shards != len(self._cutoffs):
            raise _LayoutChanged

    def _run_step(self, step: Step, flow: Flow[int]) -> Flow[None]:
        """Run a step, recording its failure without ending the job."""
        try:
            changed = yield from flow
        except (*TRANSIENT_ERRORS, _LayoutChanged):
            raise
        except GroupQueueError as error:
            self.error = str(error)
            self._record_failure(step)
        else:
            self._record_success(step, changed)

    def _record_success(self, step: Step, changed: int) -> None:
        if left := self._left.intersection(step.redriven):
            step = step.without(left)
            self._progress = self._progress._replace(failed=self._progress.failed + len(left))
            if not self._failed_groups:  # Don't hide an error.
                self._orphans -= left
                left_text = describe_left(self._left, max(guard.now_ms for guard in self._guards))
                self.error = f"{describe_orphans(self._orphans)} {left_text}".lstrip()
        if changed:
            self._unlogged += changed
            self._add_to_log(step)
        self._progress = self._progress._replace(done=self._progress.done + step.size)
        self._tracked |= {message_id: group for group, message_id in step.messages}

    def _add_to_log(self, step: Step) -> None:
        self._unlogged_groups.update(step.groups)
        add_message_ids(self._unlogged_ids, step.message_ids)

    def _record_failure(self, step: Step) -> None:
        self._progress = self._progress._replace(failed=self._progress.failed + step.size)
        self._failed_groups.update(group for group, _ in step.messages)

    # Outcome tracking ------------------------------------------------------------------

    def _restore_tracking(self, pending_ids: Iterable[str]) -> Flow[None]:
        """Continue tracking the messages that a previous worker resumed or redrove."""
        cursor = "0" if self._progress.done else ""
        while cursor:
            read = partial(read_jobs, job_id=self._job_id, cursor=cursor)
            page = yield from self._shards.at(0, read)
            self._tracked |= page.messages
            cursor = page.cursor if page.cursor != "0" else ""
        for message_id in pending_ids:
            self._tracked.pop(message_id, None)

    def _throttle(self, seconds: float) -> Flow[None]:
        """Sleep to respect the rate limit, and periodically poll the tracked messages."""
        while seconds > 0:
            delay = min(seconds, POLL_INTERVAL_SECONDS)
            yield delay
            seconds -= delay
            self._seconds_since_poll += delay
            if self._seconds_since_poll >= POLL_INTERVAL_SECONDS:
                self._seconds_since_poll = 0.0
                yield from self._poll_outcomes()

    def _wait_for_outcomes(self, waited: float) -> Flow[None]:
        """Poll until every message has been attempted, or until `MAX_TRACKING_SECONDS` is reached.

        `waited` is the number of seconds already spent waiting.
        """
        delay = 0.5
        yield from self._poll_outcomes()
        while self._progress.waiting and waited < MAX_TRACKING_SECONDS:
            yield from self._hand_over_if_asked()
            yield delay
            waited += delay
            delay = min(2 * delay, MAX_POLL_INTERVAL_SECONDS)
            yield from self._poll_outcomes()

    def _poll_outcomes(self) -> Flow[None]:
        """Update the counters with the outcomes since the last poll."""
        messages = [(group, message_id) for message_id, group in self._tracked.items()]
        unattempted = yield from self._find_unattempted()
        statuses = yield from self._shards.run_for_groups(
            [group for group, _ in messages],
            lambda prefix, indexes: read_queued_statuses(
                prefix, [messages[index] for index in indexes]
            ),
        )
        # Scan for all tracked ids, since a message may be dead-lettered just after its status is
        # read.
        dead: dict[str, MessageStatus] = {}
        for shard_statuses in (yield from self._shards.each(self._scan_new_dead_letters)):
            dead |= shard_statuses
        states = Counter[str]()
        for (group, message_id), queued_status in zip(messages, statuses, strict=True):
            status = dead.get(message_id, queued_status)
            if status.state == "retried" and not unattempted.isdisjoint((group, message_id)):
                status = MessageStatus(state="waiting")
            states[status.state] += 1
            if status.state not in ("waiting", "trying", "retried", "unknown"):
                del self._tracked[message_id]
        self._failed_permanently += states["halted"] + states["dead"]
        self._progress = self._progress._replace(
            handled=self._progress.handled + states["handled"],
            failed_again=self._failed_permanently + states["retried"],
            # A message far back in a long group has an unknown status, so count it as waiting.
            waiting=states["waiting"] + states["trying"] + states["unknown"],
        )
        yield from self.report_progress()

    def _find_unattempted(self) -> Flow[set[str]]:
        """Return the groups, and the ids of subgroups, whose last failure precedes a retry job."""
        names: set[str] = set()
        for prefix, failed_ms in self._cutoff_times.items():
            topic = self._definition and self._definition.filter.topic
            find = partial(find_retrying, topic=topic or "", failed_ms=failed_ms)
            found = yield from self._shards.at(self._shards.number(prefix), find)
            names.update(name.rpartition(_SUBGROUP_SEPARATOR)[2] for name in found)
        return names

    def _scan_new_dead_letters(self, prefix: str) -> Flow[dict[str, MessageStatus]]:
        shard = self._shards.number(prefix)
        after = self._scan_cursors.get(shard, "")
        statuses, self._scan_cursors[shard] = yield from scan_dead_letters(
            prefix, self._tracked, after=after
        )
        return statuses


def _get_batch_size(definition: BulkJob, maximum: int) -> int:
    """Return the size of a job's batches. With a rate limit, they are small, to avoid bursts."""
    if not definition.per_second:
        return maximum
    return max(1, min(maximum, int(definition.per_second * MAX_BURST_SECONDS)))


def _estimate_tracked_seconds(job: JobView, now: datetime.datetime | None) -> float:
    """Estimate how long other workers have already spent tracking the job's messages.

    Tracking starts after the job's last step, so the result is 0 if any steps remain.
    """
    if now is None or job.request is None or not job.has_applied_changes:
        return 0.0
    throttled_seconds = job.total / job.request.per_second if job.request.per_second else 0.0
    return max(0.0, (now - job.since).total_seconds() - throttled_seconds)
