"""Run a bulk operation in the calling process, without any workers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from groupqueue.core.calls import Flow
from groupqueue.core.calls.dead_letters import letters
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.dead_letter_ids import NO_ENTRY
from groupqueue.core.inspection.dead_letter_reader import (
    DeadLetterReader,
    DeadLetterRef,
    newest_entries,
    validate_filter,
)
from groupqueue.core.inspection.dead_letters import (
    DeadLetterFilter,
    dead_letters_decoder,
)
from groupqueue.core.inspection.partial_reads import run_unless_resharding
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.operations.audit_log import add_message_ids
from groupqueue.core.operations.bulk_jobs import BulkJob, JobKind
from groupqueue.core.operations.bulk_planner import (
    PAUSE_REASON,
    Step,
    find_paused_groups,
    plan_dead_letters,
    plan_resume,
)
from groupqueue.core.operations.redrive_guard import RedriveGuard
from groupqueue.core.shard_router import Shards
from groupqueue.exceptions import ServerUnavailable


def resume_halted(
    shards: Shards, groups: Sequence[GroupView], per_second: float | None
) -> Flow[int]:
    """Resume the groups that are still halted by the same failure, and return the count."""
    resumed = 0
    for index, group in enumerate(groups):
        if index and per_second:
            yield 1 / per_second
        resumed += yield from shards.run_for_group(group.group, plan_resume(group).run)
    return resumed


def process_dead_letters(
    shards: Shards,
    codec: Codec,
    kind: JobKind,
    selection: DeadLetterFilter,
    *,
    to_tail: bool = False,
    per_second: float | None = None,
    groups: set[str] | None = None,
    message_ids: set[str] | None = None,
    left: set[DeadLetterRef] | None = None,
) -> Flow[int]:
    """Redrive or drop the matching dead letters, one shard at a time, and return the count.

    The affected groups and messages are added to `groups` and `message_ids`, even if the operation
    is interrupted. If `left` is given, a `RedriveGuard` applies, and what it leaves is added there.
    """
    yield from validate_filter(shards, selection)
    # The filter is passed to the runner separately for each shard.
    job = BulkJob(kind=kind, filter=DeadLetterFilter(), to_tail=to_tail, per_second=per_second)
    if shards.layout.in_use > 1 and not (selection.entries or selection.cutoff):
        # Exclude messages that are dead-lettered while earlier shards are being processed.
        selection = replace(selection, cutoff=(yield from newest_entries(shards)))
    runner = ForegroundRunner(job, codec, groups, message_ids, left)
    shard_count = shards.layout.in_use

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

    yield from run_unless_resharding(shards, kind, run_on_shard)
    return runner.processed


class ForegroundRunner:
    """Redrive or drop dead letters one shard at a time, with a shared rate limit."""

    def __init__(
        self,
        job: BulkJob,
        codec: Codec,
        groups: set[str] | None = None,
        message_ids: set[str] | None = None,
        left: set[DeadLetterRef] | None = None,
    ) -> None:
        self.processed = 0
        self._left = left
        self._groups = groups
        self._message_ids = message_ids
        self._job = job
        self._codec = codec
        self._delay_seconds = 0.0

    def run(self, prefix: str, selection: DeadLetterFilter) -> Flow[int]:
        """Process a shard's matching dead letters, and return the total for all shards so far."""
        job = self._job
        guard = None
        is_open_ended = not (selection.entries or selection.cutoff)
        if is_open_ended or self._left is not None:
            decode = dead_letters_decoder(self._codec)
            newest = yield letters(prefix, "+", "-", 1, newest_first=True, decode=decode)
            if is_open_ended:  # Exclude redriven messages that fail again.
                selection = selection.before(newest.until)
            if self._left is not None:
                newest_entry = newest.letters[0].entry if newest.letters else NO_ENTRY
                guard = RedriveGuard(self._codec, selection, newest_entry, self._left)
        reader = DeadLetterReader(prefix, self._codec, selection)
        while reader.has_more:
            # Only a redrive to the front needs all of a group's dead letters in memory.
            refs = yield from reader.read_refs(single_page=job.kind == "drop" or job.to_tail)
            interrupted = set[str]()
            if job.kind == "redrive" and not (job.to_tail or len(selection.entries) == 1):
                interrupted = yield from find_paused_groups(prefix, PAUSE_REASON)
                interrupted &= {selection.group, *(ref.group for ref in refs)}
            for step in plan_dead_letters(job, refs, interrupted=interrupted, guard=guard):
                if self._delay_seconds:
                    yield self._delay_seconds
                yield from self._perform(prefix, step)
        return self.processed

    def _perform(self, prefix: str, step: Step) -> Flow[None]:
        try:
            self.processed += yield from step.perform(prefix)
        finally:  # An interrupted step may have made changes too.
            step = step.without(self._left or ())
            if self._groups is not None:
                self._groups.update(step.groups)
            if self._message_ids is not None:
                add_message_ids(self._message_ids, step.message_ids)
        if self._job.per_second:
            self._delay_seconds = step.size / self._job.per_second
