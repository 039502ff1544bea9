"""Which shards does an operation of `Queue` go to, and how do their results become one?"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Concatenate, ParamSpec, TypeVar

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.aggregation import merge_snapshots
from groupqueue.core.inspection.dead_letter_ids import format_cutoff
from groupqueue.core.inspection.details import (
    Explanation,
    LetterFilter,
    Letters,
    Peeked,
    decode_explanation,
    peek_decoder,
    validate_filter_type,
)
from groupqueue.core.inspection.message_status import MessageStatus, read_statuses
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.snapshot import GroupView, Snapshot, take_snapshot
from groupqueue.core.message_validation import validate_group
from groupqueue.core.operations.bulk_jobs import BulkJob, submit_job
from groupqueue.core.operations.dead_letters import (
    drop_dead_letters,
    newest_entries,
    read_newest,
    redrive_dead_letters,
)
from groupqueue.core.operations.error_summary import ErrorOverview, count_errors, merge_errors
from groupqueue.core.operations.groups import set_group_rate
from groupqueue.core.operations.halted_groups import HaltFilter, find_halted
from groupqueue.core.operations.integrity import Audit, audit_queue, merge_audits, repair_queue
from groupqueue.core.rates import parse_rate
from groupqueue.core.router import ShardOperation, Shards
from groupqueue.exceptions import InvalidArgument, ServerUnavailable

T = TypeVar("T")
P = ParamSpec("P")


class Operations:
    """The flows behind the methods of `Queue` that have the same names."""

    def __init__(
        self,
        shards: Shards,
        codec: Codec,
        *,
        patient: bool = True,
        skipped: SkippedShards | None = None,
    ) -> None:
        self._shards = shards
        self._codec = codec
        self._patient = patient
        self._skipped = skipped

    def on_group_shard(
        self,
        make: Callable[Concatenate[str, str, P], ScriptCall[T] | Flow[T]],
        group: str,
        /,
        *arguments: P.args,
        **options: P.kwargs,
    ) -> Flow[T]:
        """Do `make(prefix, group, …)` in the shard of a group."""
        name = validate_group(group)
        return self._shards.of_group(name, lambda prefix: make(prefix, name, *arguments, **options))

    def on_first_shard(
        self,
        make: Callable[Concatenate[str, P], ScriptCall[T] | Flow[T]],
        /,
        *arguments: P.args,
        **options: P.kwargs,
    ) -> Flow[T]:
        """Do `make(prefix, …)` in shard 0, which has the log and the jobs."""
        return self._shards.at(0, lambda prefix: make(prefix, *arguments, **options))

    def snapshot(self, limit: int) -> Flow[Snapshot]:
        """Look at each shard; no more workers are read once their list is full."""
        workers: set[str] = set()

        def take(prefix: str) -> Flow[Snapshot]:
            room = calls.MAX_WORKERS_LISTED_PER_CALL - len(workers)
            part = yield from take_snapshot(prefix, limit, room)
            workers.update(worker.id for worker in part.workers)
            return replace(part, shard=self._shards.number(prefix))

        parts = yield from read_shards(self._shards, take, self._skipped)
        return merge_snapshots(list(parts.values()), limit, sorted(self._skipped or ()))

    def errors(self) -> Flow[ErrorOverview]:
        """Count errors in each shard."""
        shards = self._shards
        parts = yield from read_shards(
            shards, lambda prefix: count_errors(prefix, shards.layout.in_use), self._skipped
        )
        merged = merge_errors(list(parts.values()))
        return merged._replace(is_complete=False) if self._skipped else merged

    def halted(self, wanted: HaltFilter) -> Flow[list[GroupView]]:
        """Find halted groups in each shard."""
        parts = yield from self._shards.each(
            lambda prefix: find_halted(prefix, self._codec, wanted)
        )
        return [group for part in parts for group in part]

    def stop(self, why: str) -> Flow[bool]:
        """Stop each shard."""
        stopped = yield from self._everywhere(lambda prefix: calls.stop(prefix, why))
        return any(stopped)

    def start(self) -> Flow[bool]:
        """Start each shard."""
        started = yield from self._everywhere(calls.start)
        return any(started)

    def set_rate(self, rate: str | None, group: str | None) -> Flow[str]:
        """Set a group's rate in its shard, or the whole rate of the queue in each."""
        argument = ""
        if rate is not None:
            argument = "none" if rate == "none" else parse_rate(rate).argument
        if group is not None:
            return (yield from self.on_group_shard(set_group_rate, group, argument))
        return (yield from self._everywhere(lambda prefix: set_group_rate(prefix, "", argument)))[0]

    def cancel(self, message_id: str) -> Flow[bool]:
        """Ask shard after shard to take a message back."""
        word = yield from self._shards.of_message(
            message_id,
            lambda prefix: calls.cancel(prefix, message_id),
            lambda word: word in ("ok", "too deep"),
        )
        if word == "too deep":
            raise InvalidArgument(f"message {message_id} is held too deep in its group to be found")
        return word == "ok"

    def reschedule(self, message_id: str, due: str) -> Flow[bool]:
        """Ask shard after shard to change when a message is due."""
        return self._shards.of_message(
            message_id, lambda prefix: calls.reschedule(prefix, message_id, due), bool
        )

    def explain(self, group: str) -> Flow[Explanation]:
        """Ask a group's shard about it, and shard 0 about the workers that are at it."""

        def ask(prefix: str, name: str) -> ScriptCall[tuple[int, Any]]:
            return calls.explain(prefix, name, lambda reply: (self._shards.number(prefix), reply))

        shard, reply = yield from self.on_group_shard(ask, group)
        found = decode_explanation(reply, shard if self._shards.layout.in_use > 1 else None)
        if not shard:
            return found
        name, holder = found.group.group, found.group.holder
        decode = partial(decode_explanation, reply, shard)
        try:
            return (
                yield from self.on_first_shard(
                    lambda first: calls.explain(first, name, decode, holder)
                )
            )
        except ServerUnavailable:
            return found

    def peek(self, group: str, start: int, limit: int) -> Flow[Peeked]:
        """Read messages in a group's shard."""
        decode = peek_decoder(self._codec)
        return self.on_group_shard(
            lambda prefix, name: calls.peek(prefix, name, start, limit, decode), group
        )

    def follow_many(self, messages: Sequence[tuple[str, str]]) -> Flow[list[MessageStatus]]:
        """Ask each shard for the messages of its groups."""
        return self._shards.of_groups(
            [group for group, _ in messages],
            lambda prefix, numbers: read_statuses(prefix, [messages[each] for each in numbers]),
        )

    def dead_letters(self, wanted: LetterFilter, limit: int, among: int | None) -> Flow[Letters]:
        """Read the newest dead letters of all shards."""
        yield from self._check(wanted)
        return (
            yield from read_newest(
                self._shards, self._codec, wanted, limit, among, skipped=self._skipped
            )
        )

    def redrive(self, wanted: LetterFilter, *, to_tail: bool) -> Flow[int]:
        """Put dead letters back, shard by shard."""
        return self._change_letters(
            "redrive", partial(redrive_dead_letters, to_tail=to_tail), wanted
        )

    def drop(self, wanted: LetterFilter) -> Flow[int]:
        """Throw dead letters away, shard by shard."""
        return self._change_letters("drop", drop_dead_letters, wanted)

    def submit(self, job: BulkJob) -> Flow[str]:
        """Store a job in shard 0, with how far it reaches in each shard."""
        shards = self._shards
        if isinstance(job.wanted, LetterFilter):
            yield from self._check(job.wanted)

        def store(prefix: str, upto: str, count: int) -> Flow[str]:
            shards.refuse_while_changing("a job")
            return (
                (yield from submit_job(prefix, job, upto)) if count == shards.layout.in_use else ""
            )

        job_id = ""
        while not job_id:  # once more if a call has taught another number of shards
            upto, count = "", shards.layout.in_use
            if count > 1 and job.kind == "resume":
                upto = format_cutoff((yield from shards.each(_entry_of_now)))
            elif count > 1:
                upto = yield from newest_entries(shards)
            job_id = yield from self.on_first_shard(store, upto, count)
        return job_id

    def audit(self, limit: int) -> Flow[Audit]:
        """Check each shard."""

        def check(prefix: str) -> Flow[Audit]:
            layout, shard = self._shards.layout, self._shards.number(prefix)
            return audit_queue(prefix, limit=limit, layout=layout, shard=shard)

        parts = yield from self._at_rest("an audit", check, self._skipped)
        parts |= dict.fromkeys(self._skipped or (), Audit((), 0, 0, is_complete=False))
        return merge_audits([parts[shard] for shard in sorted(parts)], limit)

    def repair(self, limit: int) -> Flow[Audit]:
        """Mend each shard."""
        parts = yield from self._at_rest("repair", lambda prefix: repair_queue(prefix, limit=limit))
        return merge_audits(list(parts.values()), limit)

    def _change_letters(
        self,
        what: str,
        change: Callable[[str, Codec, LetterFilter], Flow[int]],
        wanted: LetterFilter,
    ) -> Flow[int]:
        shards = self._shards
        yield from self._check(wanted)
        if shards.layout.in_use > 1 and not (wanted.entries or wanted.upto):
            # What dies in a shard while an earlier one has its turn is not meant.
            wanted = replace(wanted, upto=(yield from newest_entries(shards)))

        def in_shard(prefix: str) -> Flow[int]:
            wanted.refuse_bare_entries(shards.layout.in_use)
            return change(prefix, self._codec, wanted.in_shard(shards.number(prefix)))

        return sum((yield from self._at_rest(what, in_shard)).values())

    def _check(self, wanted: LetterFilter) -> Flow[None]:
        validate_filter_type(wanted, LetterFilter)
        try:
            wanted.refuse_bare_entries(self._shards.layout.in_use)
        except InvalidArgument:  # unless the queue has one shard by now
            wanted.refuse_bare_entries((yield from self._shards.learn()).in_use)

    def _everywhere(self, make: ShardOperation[T]) -> Flow[list[T]]:
        """Change all shards. With patience, one that does not answer spares no later one."""
        results, outages = list[T](), list[ServerUnavailable]()
        while (shard := len(results) + len(outages)) < self._shards.layout.in_use:
            try:
                results.append((yield from self._shards.at(shard, make)))
            except ServerUnavailable as error:
                outages.append(error)
                if not self._patient:
                    break
        if outages and results:
            done = f"this was done in {len(results)} of {self._shards.layout.in_use} shards"
            raise ServerUnavailable(f"{done}, so do it again; {outages[0]}") from outages[0]
        if outages:
            raise outages[0]
        return results

    def _at_rest(
        self, what: str, make: ShardOperation[T], skipped: SkippedShards | None = None
    ) -> Flow[dict[int, T]]:
        """Do something in every shard, unless groups move between them."""

        def unless_changing(prefix: str) -> ScriptCall[T] | Flow[T]:
            self._shards.refuse_while_changing(what)
            return make(prefix)

        if self._shards.layout.is_changing:
            yield from self._shards.learn()  # The change may have ended since the last call.
        # A refusal during resharding must not be recorded as an unavailable shard.
        failed = None if skipped is None else dict(skipped)
        results = yield from read_shards(self._shards, unless_changing, failed)
        if failed and skipped is not None:
            self._shards.refuse_while_changing(what)
            skipped.update(failed)
        return results


def _entry_of_now(prefix: str) -> ScriptCall[str]:
    """Read a shard's clock, as the entry id that a dead letter would get."""
    return calls.trend(prefix, 1, 0, lambda reply: f"{reply[0]}-0")
