"""Change the number of shards while a queue is in use.

Resharding has three phases. Each is stored on the shards, so an interrupted run can be resumed:

listing  The old shards serve all calls and record which of their groups must migrate.
moving   Those groups migrate in batches. Calls go to a group's old shard first, which serves them
         until the group has been fully copied and redirects them afterwards.
moved    Calls go to the new shards, even from processes that still have the old SHARDS setting.

Replicas acknowledge each step before the next, so a failover can only undo the latest step, which
is then repeated. However, other processes can see a step before the replicas have acknowledged it.
This matters for the two steps that reroute groups: finalizing a shard's migration list, and handing
over a fully copied group. Before each of these steps, an intent is written and replicated. A new
primary that finds the intent routes calls as if the step had been taken.

A shard that a lower shard count leaves unused is *retired*, and any messages that remain on it are
*leftovers*. To *seal* a shard is to finalize its migration list.
"""

from __future__ import annotations

import copy
import dataclasses
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Literal, TypeVar

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.calls.common import Argument
from groupqueue.core.calls.sharding import MigrationStatus
from groupqueue.core.message_history import RawEntry, encode_page, split_pages
from groupqueue.core.operations.bulk_jobs import read_jobs
from groupqueue.core.shard_layout import MAX_SHARDS, Layout, shard_hash
from groupqueue.core.shard_router import Shards
from groupqueue.core.validators import validate_integer
from groupqueue.exceptions import GroupQueueError, InvalidArgument, ServerUnavailable

T = TypeVar("T")
Leftovers = Literal["discard", "keep"]

ROWS_PER_CALL = 500
POLL_INTERVAL_SECONDS = 0.05
WORKER_POLL_INTERVAL_SECONDS = 0.25
HISTORY_PAGE_SIZE = 128


class ReplicasUnavailable(ServerUnavailable):
    """A shard's replicas could not be discovered, or did not acknowledge a step in time."""


class _PhaseChanged(GroupQueueError):
    """A concurrent run has already completed this phase."""


class Resharding:
    """A single attempt to reshard a queue."""

    def __init__(
        self,
        shards: Shards,
        to: int,
        report: Callable[[str], None],
        *,
        has_replicas: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """Prepare to reshard a queue.

        `report` is called with progress messages. `has_replicas` takes a shard's key prefix and
        returns whether that shard has replicas.
        """
        validate_integer("the number of shards", to, 1, MAX_SHARDS)
        # Resharding must work regardless of this process's SHARDS setting.
        self._shards = copy.copy(shards)
        self._shards.setting = to
        self._configured_count = shards.setting
        self._target = to
        self._report = report
        self._layout = Layout(1)
        """The layout that this run works under. `_shards.layout` also follows concurrent runs."""
        self._has_replicas = has_replicas
        self._replicated: set[int] = set()
        """The shards whose replicas must acknowledge each step."""

    def flow(
        self, *, allow_previous: bool = False, leftovers: Leftovers | None = None
    ) -> Flow[int]:
        """Start or resume resharding, and return the previous number of shards.

        After resharding, calls from processes that still have the old SHARDS setting are rejected,
        unless `allow_previous` is true.

        If the queue already has the requested number of shards, resharding still moves any groups
        that older publishers wrote to shard 0.

        If a retired shard still has data from before an earlier resharding, it is only reused if
        `leftovers` says what to do with the data.
        """
        statuses = yield from self._read_shards()
        layout = self._layout
        if not layout.version and self._target == 1:
            return 1  # The queue has never been sharded.
        # A run with `allow_previous` stops in the "moved" phase. Repeating that run moves nothing.
        has_moved = layout.phase == "moved" and layout.shards == self._target
        is_resuming = layout.is_changing or (has_moved and allow_previous)
        former = layout.former if layout.is_changing or has_moved else layout.shards
        if is_resuming:
            self._reject_other_change(layout)
        else:
            yield from self._check_can_start(layout, allow_previous=allow_previous)
            if leftovers is None:
                self._reject_leftovers(statuses)
        yield from self._record_replicas(max(len(statuses), self._target))
        if not is_resuming:
            yield from self._finish_previous_change(statuses, discard=leftovers == "discard")
            layout = Layout(
                self._target, former=layout.shards, phase="listing", version=layout.version + 1
            )
        shard_count = max(former, self._target)
        yield from self._run_phases(layout, shard_count, allow_previous=allow_previous)
        yield calls.sharding.replicated(self._shards.prefix(0), clear=True)
        return former

    def paused_groups(self) -> Flow[tuple[list[str], list[int]]]:
        """Return the groups paused by an unfinished migration, and any unavailable shards."""
        groups: set[str] = set()
        unavailable: list[int] = []
        for shard in range(max(self._layout.in_use, self._target)):
            cursor = "0"
            try:
                while True:
                    call = calls.sharding.move_status(self._shards.prefix(shard), cursor)
                    status = yield dataclasses.replace(call, fail_fast=True)
                    groups.update(status.paused)
                    cursor = status.cursor
                    if cursor == "0":
                        break
            except GroupQueueError:
                unavailable.append(shard)
        return sorted(groups), unavailable

    def _run_phases(self, layout: Layout, shard_count: int, *, allow_previous: bool) -> Flow[None]:
        """Announce and perform each remaining phase, starting with the phase of `layout`."""
        while True:
            layout = yield from self._broadcast_layout(layout, shard_count)
            next_version = layout.version + 1
            keeps_former = allow_previous and layout.former != self._target
            try:
                if layout.phase == "listing":
                    yield from self._wait_for_workers()
                    yield from self._list_groups()
                    layout = layout._replace(phase="moving", version=next_version)
                elif layout.phase == "moving":
                    yield from self._move_groups()
                    layout = layout._replace(phase="moved", version=next_version)
                elif layout.phase == "moved" and not keeps_former:
                    layout = Layout(layout.shards, version=next_version)
                else:
                    return
            except _PhaseChanged:
                continue  # The next broadcast returns the concurrent run's newer layout.

    def _read_shards(self) -> Flow[list[MigrationStatus]]:
        """Read the status of each shard, and adopt the newest layout among them.

        The layout on shard 0 may be out of date after a failover, or missing after a loss. Starting
        from that would give two layouts the same version, and neither could replace the other.
        """
        statuses: list[MigrationStatus] = []
        shard = 0
        # Without a layout, the queue has used no other shards than those of the SHARDS setting.
        shard_count = self._configured_count
        while shard < shard_count:
            status = yield calls.sharding.move_status(self._shards.prefix(shard))
            statuses.append(status)
            if status.layout.version > self._layout.version:
                self._layout = status.layout
                shard_count = max(self._layout.shards, self._layout.former, self._target)
            shard += 1
        return statuses

    def _record_replicas(self, shard_count: int) -> Flow[None]:
        """Store which shards have replicas, and add the shards that an interrupted run stored.

        A resumed run thus still waits for a replica that has disappeared in the meantime.
        """
        replicated = [
            shard for shard in range(shard_count) if self._has_replicas(self._shards.prefix(shard))
        ]
        self._replicated = set(replicated)  # The following call must wait for replicas too.
        call = calls.sharding.replicated(self._shards.prefix(0), replicated)
        self._replicated = yield self._with_replication(call)

    def _has_leftovers(self, shard: int, status: MigrationStatus) -> bool:
        was_used = status.layout.version > 0
        is_being_added = self._layout.shards <= shard < self._target
        has_data = any((status.groups, status.scheduled, status.dead_letters))
        return was_used and is_being_added and has_data

    def _reject_leftovers(self, statuses: Sequence[MigrationStatus]) -> None:
        descriptions = [
            f"{self._shards.prefix(shard)} (groups: {status.groups:,}, scheduled messages:"
            f" {status.scheduled:,}, dead letters: {status.dead_letters:,})"
            for shard, status in enumerate(statuses)
            if self._has_leftovers(shard, status)
        ]
        if descriptions:
            raise InvalidArgument(
                f"shards that are no longer in use still hold data: {', '.join(descriptions)}."
                " This data is usually a stale copy left by a failover during an earlier"
                " resharding. Add `--leftovers discard` to delete the messages, or `--leftovers"
                " keep` to deliver them"
            )

    def _finish_previous_change(
        self, statuses: Sequence[MigrationStatus], *, discard: bool
    ) -> Flow[None]:
        """Store the current layout on any shards that missed the previous layout change.

        This must happen before workers can claim from those shards again.

        If `discard` is true, also delete any data that is left on retired shards.
        """
        stored = self._layout.stored
        for shard, status in enumerate(statuses):
            prefix = self._shards.prefix(shard)
            if 0 < status.layout.version < self._layout.version:
                yield self._with_replication(calls.sharding.layout(prefix, stored))
            if discard and self._has_leftovers(shard, status):
                yield from self._discard_leftovers(shard)

    def _discard_leftovers(self, shard: int) -> Flow[None]:
        prefix = self._shards.prefix(shard)
        cursor = ""
        while True:
            call = calls.sharding.clear_retired(prefix, self._layout.stored, cursor)
            cursor = yield self._with_replication(call)
            if not cursor:
                return
            self._report(f"deleting leftover data from shard {shard}")

    def _reject_other_change(self, layout: Layout) -> None:
        if layout.shards != self._target:
            raise InvalidArgument(
                f"resharding to {layout.shards} shards is in progress; finish it first with"
                f" `{self._shards.command_for(layout.shards)}`"
            )

    def _check_can_start(self, layout: Layout, *, allow_previous: bool) -> Flow[None]:
        # The new layout can only allow two shard counts: the current count and the target.
        has_third_count = layout.former not in (0, layout.shards, self._target)
        if allow_previous and has_third_count:
            raise InvalidArgument(
                f"resharding again would lock out processes that still have SHARDS={layout.former}."
                " Either revert the previous resharding with"
                f" `{self._shards.command_for(layout.former)}`, or set SHARDS={layout.shards} in"
                " all processes and then run"
                f" `{self._shards.command_for(layout.shards, allow_previous=False)}`"
            )
        listing = yield read_jobs(self._shards.prefix(0))
        for job in listing.jobs:
            if job.state in ("waiting", "running"):
                raise InvalidArgument(
                    f"job {job.id} has not finished; stop it or wait for it to finish"
                )

    def _broadcast_layout(self, layout: Layout, shard_count: int) -> Flow[Layout]:
        """Send a layout to all shards, and return the layout in effect, which may be newer.

        Shard 0 is updated first. If two resharding runs conflict, its layout decides which one
        continues.
        """
        layout = yield self._with_replication(
            calls.sharding.layout(self._shards.prefix(0), layout.stored)
        )
        self._reject_other_change(layout)
        for shard in range(1, shard_count):
            current = yield self._with_replication(
                calls.sharding.layout(self._shards.prefix(shard), layout.stored)
            )
            if layout.is_tied_with(current):
                # Shard 0 has lost the other layout. Without a newer one, the two shards would
                # reject each other's callers for good.
                newer = layout._replace(version=layout.version + 1)
                return (yield from self._broadcast_layout(newer, shard_count))
        self._shards.layout = self._layout = layout
        return layout

    def _wait_for_workers(self) -> Flow[None]:
        """Wait until every live worker serves the new shards."""
        lagging = partial(calls.sharding.lagging, shards=self._target)
        while True:
            workers = yield from self._call_shard(0, lagging, confirm=False)
            if not workers:
                return
            self._report(
                f"waiting for workers to load the new shard layout (workers remaining:"
                f" {len(workers):,}, including {workers[0]})"
            )
            yield WORKER_POLL_INTERVAL_SECONDS

    def _list_groups(self) -> Flow[None]:
        """Make every shard list its groups that must migrate."""
        # Include the new shards, which may have keys left over from earlier resharding.
        shards = range(self._layout.in_use)
        last_token = 0
        copied_outbox_ids: set[tuple[bytes, ...]] = set()
        is_complete = False
        while not is_complete:
            for shard in shards:
                shard_token = yield from self._list_shard(shard, copied_outbox_ids)
                last_token = max(last_token, shard_token)
            is_complete = True
            for shard in shards:
                if shard < self._target:
                    # Keep fencing tokens increasing for empty groups, which aren't migrated.
                    yield from self._import_rows(shard, [("token", last_token)])
                # This call waits for the replicas to acknowledge all of the shard's pages.
                page = yield from self._call_shard(shard, calls.sharding.mark_migrating)
                if page.cursor:  # A failover has lost some pages.
                    is_complete = False

    def _list_shard(self, shard: int, copied_outbox_ids: set[tuple[bytes, ...]]) -> Flow[int]:
        """List the groups to migrate from a shard and return its latest fencing token.

        Rows that belong to no known group are copied to the other shards. Those shards then list
        the copied outbox ids as their own, so `copied_outbox_ids` prevents copying them again.
        """
        self._report(f"listing the groups of shard {shard}")
        cursor = ""
        while True:
            read_page = partial(calls.sharding.mark_migrating, cursor=cursor)
            page = yield from self._call_shard(shard, read_page, confirm=False)
            if page.rows and shard in self._replicated:
                # A copied dedup key or outbox id must not survive a failover that loses its
                # message. Read the page again, this time waiting for the replicas.
                page = yield from self._call_shard(shard, read_page)
            cursor = page.cursor
            if not cursor:
                return page.last_token
            rows = [row for row in page.rows if row not in copied_outbox_ids]
            yield from self._copy_rows(rows, source=shard)
            for row in rows:
                kind = row[0]
                if kind == b"relayed":
                    copied_outbox_ids.add(row)

    def _seal(self, shard: int) -> Flow[None]:
        """Finalize a shard's migration list: replicate the intent first, and then commit it."""
        prepare = partial(calls.sharding.seal, commit=False)
        commit = partial(calls.sharding.seal, commit=True)
        while True:
            is_prepared = yield from self._call_shard(shard, prepare)
            if is_prepared:
                is_sealed = yield from self._call_shard(shard, commit)
                if is_sealed:
                    return
            yield from self._list_groups()  # A failover has lost the intent or part of the list.

    def _copy_rows(self, rows: Sequence[Sequence[Argument]], *, source: int) -> Flow[None]:
        for chunk in calls.common.chunked(rows, ROWS_PER_CALL):
            for shard in range(self._target):
                if shard != source:
                    yield from self._import_rows(shard, chunk)

    def _import_rows(self, shard: int, rows: Sequence[Sequence[Argument]]) -> Flow[None]:
        data: list[Argument] = []
        for row in rows:
            data += (len(row), *row)
        yield from self._call_shard(shard, partial(calls.sharding.unpack, data=data))

    def _move_groups(self) -> Flow[None]:
        """Migrate all listed groups, and then their history."""
        shards = range(self._layout.in_use)
        for shard in shards:
            yield from self._seal(shard)
        unfinished = list(shards)
        # Pause busy groups last, so that they aren't blocked while all the others migrate.
        pause_busy = False
        while unfinished:
            for shard in list(unfinished):
                groups_left = yield from self._migrate_from(shard, pause_busy=pause_busy)
                if not groups_left:
                    unfinished.remove(shard)
            if unfinished and pause_busy:
                self._report(
                    f"waiting for running handlers on shard {unfinished[0]} to finish; see"
                    f" `group_queues stats --queue {self._shards.queue}`"
                )
                yield POLL_INTERVAL_SECONDS
            pause_busy = True
        for shard in shards:
            yield from self._migrate_history(shard)

    def _migrate_from(self, shard: int, *, pause_busy: bool) -> Flow[int]:
        """Migrate a shard's groups in batches. Return how many remain because they are leased."""
        last_delivered = 0
        skipped_groups = 0
        while True:
            pack = partial(
                calls.sharding.pack,
                delivered=last_delivered,
                offset=skipped_groups,
                pause_busy=pause_busy,
                replicated=shard in self._replicated,
            )
            batch = yield from self._call_shard(shard, pack)
            if batch.groups_left == calls.sharding.UNLISTED:  # A failover has lost the seal.
                yield from self._seal(shard)
            elif batch.data:
                self._report(f"groups left to migrate from shard {shard}: {batch.groups_left:,}")
                unpack = partial(
                    calls.sharding.unpack, data=batch.data, sender=shard, number=batch.number
                )
                is_imported = yield from self._call_shard(batch.target, unpack)
                if is_imported:  # Otherwise, `pack` returns the same batch again.
                    last_delivered = batch.number
            else:
                skipped_groups += batch.leased
                if skipped_groups >= batch.groups_left:
                    return batch.groups_left

    def _migrate_history(self, source: int) -> Flow[None]:
        """Move history entries from shard `source` to their groups' new shards.

        Entries are added to the target shard before they are deleted from the source shard. An
        interruption can therefore leave duplicates, which readers ignore, but loses nothing.
        """
        cursor = calls.inspection.FIRST_CURSORS["history"]
        while cursor:
            read = partial(calls.inspection.lookup, cursors={"history": cursor})
            reply = yield from self._call_shard(source, read, confirm=False)
            history = reply.sources["history"]
            cursor = history.cursor
            by_shard: defaultdict[int, list[RawEntry]] = defaultdict(list)
            for entry in split_pages(history.rows):
                group, _message_id = entry.key
                shard = shard_hash(group.decode(errors="replace")) % self._target
                by_shard[shard].append(entry)
            staying = by_shard.pop(source, [])
            if by_shard and reply.limits:  # A target without a history needs the source's limits.
                move = partial(calls.history.move_history, limits=reply.limits)
                for target, entries in by_shard.items():
                    yield from self._call_shard(target, partial(move, added=_paginate(entries)))
                # Pages are deleted whole, so the entries that stay need new pages.
                rewrite = partial(move, added=_paginate(staying), deleted=history.rows)
                yield from self._call_shard(source, rewrite)

    def _call_shard(
        self, shard: int, build_call: Callable[[str], ScriptCall[T]], *, confirm: bool = True
    ) -> Flow[T]:
        """Call a shard, raising _PhaseChanged if the layout is no longer current.

        Unless `confirm` is false, wait for the shard's replicas to acknowledge the call.
        """

        def in_phase(prefix: str) -> ScriptCall[T]:
            # After a rejection, the router refreshes its layout and calls this function again.
            if self._shards.layout != self._layout:
                raise _PhaseChanged
            call = build_call(prefix)
            return self._with_replication(call) if confirm else call

        return self._shards.at(shard, in_phase)

    def _with_replication(self, call: ScriptCall[T]) -> ScriptCall[T]:
        """Return a version of the call that waits for replicas, if its shard has any."""
        has_replicas = self._shards.number(call.prefix) in self._replicated
        return dataclasses.replace(call, replicas=1 if has_replicas else 0)


def _paginate(newest_first: list[RawEntry]) -> list[tuple[int, bytes]]:
    """Encode entries as history pages, each paired with the time of its newest entry."""
    # Reverse before sorting, so that entries with equal times also end up oldest first.
    entries = list(reversed(newest_first))
    entries.sort(key=lambda entry: entry.time_us)
    return [
        (page[-1].time_us, encode_page(page))
        for page in calls.common.chunked(entries, HISTORY_PAGE_SIZE)
    ]
