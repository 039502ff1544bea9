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
"""

from __future__ import annotations

import copy
import dataclasses
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Literal, TypeVar

from groupqueue.core import calls
from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.calls.common import Argument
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
        self._shards.setting = self._target = to
        self._report = report
        self._layout = Layout(1)
        self._has_replicas = has_replicas
        self._replicated: set[int] = set()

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
            return 1
        is_started = layout.is_changing or (bool(layout.phase) and layout.shards == self._target)
        former = layout.former if is_started else layout.shards
        is_new = not (layout.is_changing or (is_started and allow_previous))
        if is_new:
            yield from self._check_can_start(layout, allow_previous=allow_previous)
            if leftovers is None:
                self._reject_leftovers(statuses)
        else:
            self._reject_other_change(layout)
        yield from self._record_replicas(max(len(statuses), self._target))
        if is_new:
            yield from self._finish_previous_change(statuses, discard=leftovers == "discard")
            layout = Layout(self._target, layout.shards, "listing", layout.version + 1)
        while True:
            layout = yield from self._broadcast_layout(layout, max(former, self._target))
            next_layout = layout._replace(version=layout.version + 1)
            try:
                if layout.phase == "listing":
                    yield from self._wait_for_workers()
                    yield from self._list_groups()
                    layout = next_layout._replace(phase="moving")
                elif layout.phase == "moving":
                    yield from self._move_groups()
                    layout = next_layout._replace(phase="moved")
                elif layout.phase and not (allow_previous and layout.former != self._target):
                    layout = next_layout._replace(phase="", former=0)
                else:
                    yield calls.sharding.replicated(self._shards.prefix(0), clear=True)
                    return former
            except _PhaseChanged:
                continue

    def paused_groups(self) -> Flow[tuple[list[str], list[int]]]:
        """Return the groups paused by an unfinished migration, and any unavailable shards."""
        groups, unavailable = set[str](), []
        for shard in range(max(self._layout.in_use, self._target)):
            cursor = ""
            try:
                while cursor != "0":
                    call = calls.sharding.move_status(self._shards.prefix(shard), cursor or "0")
                    status = yield dataclasses.replace(call, fail_fast=True)
                    groups.update(status.paused)
                    cursor = status.cursor
            except GroupQueueError:
                unavailable.append(shard)
        return sorted(groups), unavailable

    def _read_shards(self) -> Flow[list[calls.sharding.MigrationStatus]]:
        """Read the status of each shard, and adopt the newest layout among them.

        The layout on shard 0 may be out of date after a failover.
        """
        statuses: list[calls.sharding.MigrationStatus] = []
        while len(statuses) < max(self._layout.shards, self._layout.former, self._target):
            statuses.append((yield calls.sharding.move_status(self._shards.prefix(len(statuses)))))
            if statuses[-1].layout.version > self._layout.version:
                self._layout = statuses[-1].layout
            if not self._layout.version:
                break  # The queue has never used another shard.
        return statuses

    def _record_replicas(self, shards: int) -> Flow[None]:
        replicated = [
            shard for shard in range(shards) if self._has_replicas(self._shards.prefix(shard))
        ]
        self._replicated = set(replicated)
        self._replicated = yield self._with_replication(
            calls.sharding.replicated(self._shards.prefix(0), replicated)
        )

    def _has_leftovers(self, shard: int, status: calls.sharding.MigrationStatus) -> bool:
        is_reused = status.layout.version > 0 and self._layout.shards <= shard < self._target
        return is_reused and any((status.groups, status.scheduled, status.dead_letters))

    def _reject_leftovers(self, statuses: Sequence[calls.sharding.MigrationStatus]) -> None:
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
        self, statuses: Sequence[calls.sharding.MigrationStatus], *, discard: bool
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
                cursor = ""
                while cursor := (
                    yield self._with_replication(
                        calls.sharding.clear_retired(prefix, stored, cursor)
                    )
                ):
                    self._report(f"deleting leftover data from shard {shard}")

    def _reject_other_change(self, layout: Layout) -> None:
        if layout.shards != self._target:
            raise InvalidArgument(
                f"resharding to {layout.shards} shards is in progress; finish it first with"
                f" `{self._shards.command_for(layout.shards)}`"
            )

    def _check_can_start(self, layout: Layout, *, allow_previous: bool) -> Flow[None]:
        if allow_previous and layout.former not in (0, layout.shards, self._target):
            raise InvalidArgument(
                f"resharding again would lock out processes that still have SHARDS={layout.former}."
                " Either revert the previous resharding with"
                f" `{self._shards.command_for(layout.former)}`, or set SHARDS={layout.shards} in"
                " all processes and then run"
                f" `{self._shards.command_for(layout.shards, allow_previous=False)}`"
            )
        for job in (yield read_jobs(self._shards.prefix(0))).jobs:
            if job.state in ("waiting", "running"):
                raise InvalidArgument(
                    f"job {job.id} has not finished; stop it or wait for it to finish"
                )

    def _broadcast_layout(self, layout: Layout, shards: int) -> Flow[Layout]:
        """Send a layout to all shards.

        Shard 0 is updated first. If two resharding runs conflict, its layout decides which one
        continues.
        """
        layout = yield self._with_replication(
            calls.sharding.layout(self._shards.prefix(0), layout.stored)
        )
        self._reject_other_change(layout)
        for shard in range(1, shards):
            current = yield self._with_replication(
                calls.sharding.layout(self._shards.prefix(shard), layout.stored)
            )
            is_tied = current != layout and current.version == layout.version
            if is_tied and current.phase == layout.phase == "listing":
                # A failover on shard 0 lost the start of another run. No groups have moved yet.
                newer = layout._replace(version=layout.version + 1)
                return (yield from self._broadcast_layout(newer, shards))
        self._shards.layout = self._layout = layout
        return layout

    def _wait_for_workers(self) -> Flow[None]:
        lagging = partial(calls.sharding.lagging, shards=self._target)
        while workers := (yield from self._call_shard(0, lagging, confirm=False)):
            self._report(
                f"waiting for workers to load the new shard layout (workers remaining:"
                f" {len(workers):,}, including {workers[0]})"
            )
            yield 5 * POLL_INTERVAL_SECONDS

    def _list_groups(self) -> Flow[None]:
        # Include the new shards, which may have keys left over from earlier resharding.
        shards = range(self._layout.in_use)
        last_token, shared, is_complete = 0, set[tuple[bytes, ...]](), False
        while not is_complete:
            for shard in shards:
                last_token = max(last_token, (yield from self._list_shard(shard, shared)))
            is_complete = True
            for shard in shards:
                if shard < self._target:
                    # Keep fencing tokens increasing for empty groups, which aren't migrated.
                    yield from self._call_shard(
                        shard, partial(calls.sharding.unpack, data=(2, "token", last_token))
                    )
                # Wait for replicas once for all pages, unless a failover has lost some pages.
                is_complete &= not (
                    yield from self._call_shard(shard, calls.sharding.mark_migrating)
                ).cursor

    def _list_shard(self, shard: int, shared: set[tuple[bytes, ...]]) -> Flow[int]:
        """List the groups to migrate from a shard and return its latest fencing token."""
        self._report(f"listing the groups of shard {shard}")
        cursor = ""
        while True:
            read_page = partial(calls.sharding.mark_migrating, cursor=cursor)
            page = yield from self._call_shard(shard, read_page, confirm=False)
            if page.rows and shard in self._replicated:
                # A copied dedup key or outbox id must not survive a failover that loses its
                # message.
                page = yield from self._call_shard(shard, read_page)
            if not (cursor := page.cursor):
                return page.last_token
            yield from self._copy_rows(
                [row for row in page.rows if row not in shared], source=shard
            )
            shared.update(row for row in page.rows if row[0] == b"relayed")

    def _seal(self, shard: int) -> Flow[None]:
        while not (
            (yield from self._call_shard(shard, partial(calls.sharding.seal, commit=False)))
            and (yield from self._call_shard(shard, partial(calls.sharding.seal, commit=True)))
        ):
            yield from self._list_groups()

    def _copy_rows(self, rows: Sequence[Sequence[Argument]], *, source: int) -> Flow[None]:
        for chunk in calls.common.chunked(rows, ROWS_PER_CALL):
            data = [value for row in chunk for value in (len(row), *row)]
            for shard in range(self._target):
                if shard != source:
                    yield from self._call_shard(shard, partial(calls.sharding.unpack, data=data))

    def _move_groups(self) -> Flow[None]:
        for shard in range(self._layout.in_use):
            yield from self._seal(shard)
        # Pause busy groups last, so that they aren't blocked while all the others migrate.
        senders, pause_busy = list(range(self._layout.in_use)), False
        while senders:
            for shard in list(senders):
                if not (yield from self._migrate_from(shard, pause_busy=pause_busy)):
                    senders.remove(shard)
            if senders and pause_busy:
                self._report(
                    f"waiting for running handlers on shard {senders[0]} to finish; see"
                    " `group_queues stats`"
                )
                yield POLL_INTERVAL_SECONDS
            pause_busy = True
        for shard in range(self._layout.in_use):
            yield from _migrate_history(self._call_shard, shard, self._target)

    def _migrate_from(self, shard: int, *, pause_busy: bool) -> Flow[int]:
        """Migrate a shard's groups in batches. Return how many remain because they are leased."""
        delivered = offset = 0
        pack = partial(
            calls.sharding.pack, pause_busy=pause_busy, replicated=shard in self._replicated
        )
        while True:
            batch = yield from self._call_shard(
                shard, partial(pack, delivered=delivered, offset=offset)
            )
            if batch.groups_left < 0:
                yield from self._seal(shard)
            elif batch.data:
                self._report(f"groups left to migrate from shard {shard}: {batch.groups_left:,}")
                unpack = partial(
                    calls.sharding.unpack, data=batch.data, sender=shard, number=batch.number
                )
                if (yield from self._call_shard(batch.target, unpack)):
                    delivered = batch.number
            elif (offset := offset + batch.leased) >= batch.groups_left:
                return batch.groups_left

    def _call_shard(
        self, shard: int, build_call: Callable[[str], ScriptCall[T]], *, confirm: bool = True
    ) -> Flow[T]:
        """Call a shard, raising _PhaseChanged if the layout is no longer current."""

        def in_phase(prefix: str) -> ScriptCall[T]:
            if self._shards.layout != self._layout:
                raise _PhaseChanged
            return self._with_replication(build_call(prefix)) if confirm else build_call(prefix)

        return self._shards.at(shard, in_phase)

    def _with_replication(self, call: ScriptCall[T]) -> ScriptCall[T]:
        """Return a version of the call that waits for replicas, if its shard has any."""
        has_replicas = self._shards.number(call.prefix) in self._replicated
        return dataclasses.replace(call, replicas=int(has_replicas))


def _migrate_history(call_shard: Callable[..., Flow[Any]], source: int, shards: int) -> Flow[None]:
    """Move history entries from shard `source` to the shards that now store their groups.

    Entries are added to the target shard before they are deleted from the source shard. An
    interruption can therefore leave duplicates, which readers ignore, but loses nothing.
    """
    cursor = calls.inspection.FIRST_CURSORS["history"]
    while cursor:
        read = partial(calls.inspection.lookup, cursors={"history": cursor})
        reply: calls.inspection.LookupPage = yield from call_shard(source, read, confirm=False)
        cursor, _, pages = reply.sources["history"]
        by_shard: defaultdict[int, list[RawEntry]] = defaultdict(list)
        for entry in split_pages(pages):
            by_shard[shard_hash(entry.key[0].decode(errors="replace")) % shards].append(entry)
        staying = by_shard.pop(source, [])
        if by_shard and reply.limits:
            move = partial(calls.history.move_history, limits=reply.limits)
            for target, entries in by_shard.items():
                yield from call_shard(target, partial(move, added=_paginate(entries)))
            yield from call_shard(source, partial(move, added=_paginate(staying), deleted=pages))


def _paginate(newest_first: list[RawEntry]) -> list[tuple[int, bytes]]:
    entries = sorted(newest_first, key=lambda entry: -entry.time_us)[::-1]
    return [
        (page[-1].time_us, encode_page(page))
        for page in calls.common.chunked(entries, HISTORY_PAGE_SIZE)
    ]
