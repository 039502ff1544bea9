"""Route the operations of `Queue` to shards and merge their results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Concatenate, ParamSpec, TypeVar

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.dead_letter_ids import format_cutoff
from groupqueue.core.inspection.dead_letters import (
    DeadLetterFilter,
    DeadLetterPage,
    validate_filter_type,
)
from groupqueue.core.inspection.explanations import Explanation, decode_explanation
from groupqueue.core.inspection.message_status import MessageStatus, read_statuses
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import GroupView, Snapshot, take_snapshot
from groupqueue.core.inspection.snapshot_merging import merge_snapshots
from groupqueue.core.inspection.stored_messages import MessagePage, peek_decoder
from groupqueue.core.message_validation import validate_group
from groupqueue.core.operations.bulk_jobs import BulkJob, JobKind, submit_job
from groupqueue.core.operations.dead_letter_reader import newest_entries, read_newest
from groupqueue.core.operations.error_summary import ErrorOverview, read_errors
from groupqueue.core.operations.foreground_bulk_runner import ForegroundRunner
from groupqueue.core.operations.groups import set_group_rate
from groupqueue.core.operations.halted_group_search import HaltFilter, find_halted
from groupqueue.core.operations.integrity import (
    IntegrityReport,
    audit_queue,
    merge_audits,
    repair_queue,
)
from groupqueue.core.rate_limits import parse_rate
from groupqueue.core.shard_router import ShardOperation, Shards
from groupqueue.exceptions import InvalidArgument, ServerUnavailable

T = TypeVar("T")
P = ParamSpec("P")


class Operations:
    """Flows that implement the `Queue` methods of the same name."""

    def __init__(
        self,
        shards: Shards,
        codec: Codec,
        *,
        fail_fast: bool = False,
        skipped: SkippedShards | None = None,
    ) -> None:
        self._shards = shards
        self._codec = codec
        self._fail_fast = fail_fast
        self._skipped = skipped

    def on_group_shard(
        self,
        operation: Callable[Concatenate[str, str, P], ScriptCall[T] | Flow[T]],
        group: str,
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Flow[T]:
        """Run `operation(prefix, group, ...)` on a group's shard."""
        name = validate_group(group)
        return self._shards.run_for_group(
            name, lambda prefix: operation(prefix, name, *args, **kwargs)
        )

    def on_first_shard(
        self,
        operation: Callable[Concatenate[str, P], ScriptCall[T] | Flow[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Flow[T]:
        """Run `operation(prefix, ...)` on shard 0, which stores the audit log and bulk jobs."""
        return self._shards.at(0, lambda prefix: operation(prefix, *args, **kwargs))

    def snapshot(self, limit: int) -> Flow[Snapshot]:
        """Merge the snapshots of all shards.

        The limit on the number of listed workers applies to all shards combined.
        """
        workers: set[str] = set()

        def read_shard(prefix: str) -> Flow[Snapshot]:
            remaining = calls.inspection.MAX_WORKERS_LISTED_PER_CALL - len(workers)
            snapshot = yield from take_snapshot(prefix, limit, remaining)
            workers.update(worker.id for worker in snapshot.workers)
            return replace(snapshot, shard=self._shards.number(prefix))

        results = yield from read_shards(self._shards, read_shard, self._skipped)
        return merge_snapshots(list(results.values()), limit, sorted(self._skipped or ()))

    def errors(self) -> Flow[ErrorOverview]:
        """Count errors in each shard."""
        return (yield from read_errors(self._shards, self._skipped)).overview

    def halted(self, selection: HaltFilter) -> Flow[list[GroupView]]:
        """Find halted groups in each shard."""
        results = yield from self._shards.each(
            lambda prefix: find_halted(prefix, self._codec, selection)
        )
        return [group for groups in results for group in groups]

    def stop(self, reason: str) -> Flow[bool]:
        """Stop each shard."""
        stopped = yield from self._broadcast(lambda prefix: calls.operations.stop(prefix, reason))
        return any(stopped)

    def start(self) -> Flow[bool]:
        """Resume delivery on every shard. Return whether any of them was stopped."""
        started = yield from self._broadcast(calls.operations.start)
        return any(started)

    def set_rate(self, rate: str | None, group: str | None) -> Flow[str]:
        """Set a group's rate limit on its shard, or the queue-wide limit on every shard."""
        argument = ""
        if rate is not None:
            argument = "none" if rate == "none" else parse_rate(rate).argument
        if group is not None:
            return (yield from self.on_group_shard(set_group_rate, group, argument))
        return (yield from self._broadcast(lambda prefix: set_group_rate(prefix, "", argument)))[0]

    def cancel(self, message_id: str) -> Flow[bool]:
        """Cancel a scheduled message on whichever shard stores it."""
        status = yield from self._shards.run_for_message(
            message_id,
            lambda prefix: calls.scheduling.cancel(prefix, message_id),
            lambda status: status in ("ok", "too deep"),
        )
        if status == "too deep":
            raise InvalidArgument(
                f"cannot cancel message {message_id}: too many messages precede it in its group"
            )
        return status == "ok"

    def reschedule(self, message_id: str, due: str) -> Flow[bool]:
        """Change a message's due time on whichever shard stores it."""
        return self._shards.run_for_message(
            message_id, lambda prefix: calls.scheduling.reschedule(prefix, message_id, due), bool
        )

    def explain(self, group: str) -> Flow[Explanation]:
        """Read a group's state from its shard and the details of its workers from shard 0."""

        def read_group(prefix: str, name: str) -> ScriptCall[tuple[int, Any]]:
            return calls.inspection.explain(
                prefix, name, lambda reply: (self._shards.number(prefix), reply)
            )

        shard, reply = yield from self.on_group_shard(read_group, group)
        explanation = decode_explanation(reply, shard if self._shards.layout.in_use > 1 else None)
        if not shard:
            return explanation
        name, holder = explanation.group.group, explanation.group.holder
        decode = partial(decode_explanation, reply, shard)
        try:
            return (
                yield from self.on_first_shard(
                    lambda prefix: calls.inspection.explain(prefix, name, decode, holder)
                )
            )
        except ServerUnavailable:
            return explanation

    def peek(self, group: str, start: int, limit: int) -> Flow[MessagePage]:
        """Read a page of a group's messages."""
        decode = peek_decoder(self._codec)
        return self.on_group_shard(
            lambda prefix, name: calls.inspection.peek(prefix, name, start, limit, decode), group
        )

    def follow_many(self, messages: Sequence[tuple[str, str]]) -> Flow[list[MessageStatus]]:
        """Read the status of each message from its group's shard."""
        return self._shards.run_for_groups(
            [group for group, _ in messages],
            lambda prefix, indexes: read_statuses(prefix, [messages[index] for index in indexes]),
        )

    def dead_letters(
        self, selection: DeadLetterFilter, limit: int, scan_limit: int | None
    ) -> Flow[DeadLetterPage]:
        """Read the newest dead letters of all shards."""
        yield from self._validate_filter(selection)
        return (
            yield from read_newest(
                self._shards, self._codec, selection, limit, scan_limit, skipped=self._skipped
            )
        )

    def redrive(
        self, selection: DeadLetterFilter, *, to_tail: bool, per_second: float | None
    ) -> Flow[int]:
        """Redrive dead letters, one shard at a time."""
        return self._run_bulk("redrive", selection, to_tail=to_tail, per_second=per_second)

    def drop(self, selection: DeadLetterFilter) -> Flow[int]:
        """Delete dead letters, one shard at a time."""
        return self._run_bulk("drop", selection)

    def submit(self, job: BulkJob) -> Flow[str]:
        """Store a job on shard 0, along with a cutoff for each shard."""
        shards = self._shards
        if isinstance(job.filter, DeadLetterFilter):
            yield from self._validate_filter(job.filter)

        def store(prefix: str, cutoff: str, count: int) -> Flow[str]:
            shards.check_not_resharding("a job")
            return (
                (yield from submit_job(prefix, job, cutoff))
                if count == shards.layout.in_use
                else ""
            )

        job_id = ""
        while not job_id:  # Retry if a call changed the known number of shards.
            cutoff, count = "", shards.layout.in_use
            if count > 1 and job.kind == "resume":
                cutoff = format_cutoff((yield from shards.each(_current_entry_id)))
            elif count > 1:
                cutoff = yield from newest_entries(shards)
            job_id = yield from self.on_first_shard(store, cutoff, count)
        return job_id

    def audit(self, limit: int) -> Flow[IntegrityReport]:
        """Check the integrity of each shard's data and merge the results."""

        def check(prefix: str) -> Flow[IntegrityReport]:
            layout, shard = self._shards.layout, self._shards.number(prefix)
            return audit_queue(prefix, limit=limit, layout=layout, shard=shard)

        results = yield from self._run_unless_resharding("an audit", check, self._skipped)
        results |= dict.fromkeys(self._skipped or (), IntegrityReport((), 0, 0, is_complete=False))
        return merge_audits([results[shard] for shard in sorted(results)], limit)

    def repair(self, limit: int) -> Flow[IntegrityReport]:
        """Repair each shard."""
        results = yield from self._run_unless_resharding(
            "repair", lambda prefix: repair_queue(prefix, limit=limit)
        )
        return merge_audits(list(results.values()), limit)

    def _run_bulk(
        self,
        kind: JobKind,
        selection: DeadLetterFilter,
        *,
        to_tail: bool = False,
        per_second: float | None = None,
    ) -> Flow[int]:
        shards = self._shards
        yield from self._validate_filter(selection)
        # The filter is passed to the runner separately for each shard.
        job = BulkJob(kind=kind, filter=DeadLetterFilter(), to_tail=to_tail, per_second=per_second)
        if shards.layout.in_use > 1 and not (selection.entries or selection.cutoff):
            # Exclude messages that are dead-lettered while earlier shards are being processed.
            selection = replace(selection, cutoff=(yield from newest_entries(shards)))
        runner, shard_count = ForegroundRunner(job, self._codec), shards.layout.in_use

        def run_on_shard(prefix: str) -> Flow[int]:
            nonlocal shard_count
            if runner.processed and shard_count != shards.layout.in_use:
                raise ServerUnavailable(
                    f"the queue was resharded during the {kind} operation ({runner.processed:,}"
                    " processed so far); run it again to finish"
                )
            shard_count = shards.layout.in_use
            selection.refuse_bare_entries(shard_count)
            return runner.run(prefix, selection.in_shard(shards.number(prefix)))

        yield from self._run_unless_resharding(kind, run_on_shard)
        return runner.processed

    def _validate_filter(self, selection: DeadLetterFilter) -> Flow[None]:
        validate_filter_type(selection, DeadLetterFilter)
        try:
            selection.refuse_bare_entries(self._shards.layout.in_use)
        except InvalidArgument:  # The queue may since have been reduced to one shard.
            selection.refuse_bare_entries((yield from self._shards.refresh_layout()).in_use)

    def _broadcast(self, operation: ShardOperation[T]) -> Flow[list[T]]:
        """Apply a change to all shards.

        If a shard is unavailable, ServerUnavailable is raised. Without `fail_fast`, the change is
        first applied to all the other shards.
        """
        results, errors = list[T](), list[ServerUnavailable]()
        while (shard := len(results) + len(errors)) < self._shards.layout.in_use:
            try:
                results.append((yield from self._shards.at(shard, operation)))
            except ServerUnavailable as error:
                errors.append(error)
                if self._fail_fast:
                    break
        if errors and results:
            progress = (
                f"the change was applied to only {len(results)} of {self._shards.layout.in_use}"
                " shards"
            )
            raise ServerUnavailable(f"{progress}; try again. Cause: {errors[0]}") from errors[0]
        if errors:
            raise errors[0]
        return results

    def _run_unless_resharding(
        self, description: str, operation: ShardOperation[T], skipped: SkippedShards | None = None
    ) -> Flow[dict[int, T]]:
        """Run an operation on every shard. Raise ServerUnavailable during resharding."""

        def guarded(prefix: str) -> ScriptCall[T] | Flow[T]:
            self._shards.check_not_resharding(description)
            return operation(prefix)

        if self._shards.layout.is_changing:
            # Resharding may have finished since the last call.
            yield from self._shards.refresh_layout()
        # A rejection during resharding must not be recorded as an unavailable shard.
        failed = None if skipped is None else dict(skipped)
        results = yield from read_shards(self._shards, guarded, failed)
        if failed and skipped is not None:
            self._shards.check_not_resharding(description)
            skipped.update(failed)
        return results


def _current_entry_id(prefix: str) -> ScriptCall[str]:
    """Read a shard's current time, formatted as an entry id."""
    return calls.inspection.trend(prefix, 1, 0, lambda reply: f"{reply[0]}-0")
