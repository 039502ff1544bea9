"""How is the number of a queue's shards changed while it is in use?

The layout goes through three phases, each noted in the shards, so that any run goes on from there:

listing  All goes on in the former shards. They note which of their groups are to leave.
moving   These groups go over in parcels. Calls ask a group's former shard first, which serves them
         until all of the group has arrived, and then says that it has left.
moved    Calls go to the new shards, also those of processes whose setting has the former number.

Replicas acknowledge each step before the next, so a failover can only undo the latest step, which
is then repeated. Other processes see a step before it is acknowledged. The two steps that reroute
groups, sealing a shard's list and releasing a drained group, are therefore preceded by a replicated
marker, and a new primary that finds the marker routes as if the step had been taken.
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Sequence
from functools import partial
from typing import Literal, TypeVar

from groupqueue.core import calls
from groupqueue.core.calls import Argument, Flow, ScriptCall
from groupqueue.core.operations.bulk_jobs import read_jobs
from groupqueue.core.router import Shards
from groupqueue.core.topology import MAX_SHARDS, Layout
from groupqueue.exceptions import GroupQueueError, InvalidArgument, ServerUnavailable

T = TypeVar("T")
Leftovers = Literal["discard", "keep"]

ROWS_PER_CALL = 500
PAUSE_SECONDS = 0.05


class ReplicasUnavailable(ServerUnavailable):
    """A shard's replicas could not be discovered, or did not acknowledge a step in time."""


class _Overtaken(GroupQueueError):
    """Another run has ended this phase."""


class Resharding:
    """One run that gives a queue a number of shards."""

    def __init__(
        self,
        shards: Shards,
        to: int,
        tell: Callable[[str], None],
        *,
        has_replicas: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """`tell` receives progress reports; `has_replicas` is called with each shard's prefix."""
        if type(to) is not int or not 1 <= to <= MAX_SHARDS:
            raise InvalidArgument(f"a queue has 1 to {MAX_SHARDS} shards, not {to!r}")
        # Whichever number this process has in its setting.
        self._shards = copy.copy(shards)
        self._shards.setting = self._to = to
        self._tell = tell
        self._layout = Layout(1)
        self._has_replicas = has_replicas
        self._replicated: set[int] = set()

    def flow(self, *, allow_former: bool = False, leftovers: Leftovers | None = None) -> Flow[int]:
        """Begin the change or go on with it; return the former number.

        At the end processes with that number are refused, unless `allow_former`. A change to the
        same number moves groups that publishers of earlier releases have put into shard 0.
        A retired shard that still holds data is reused only if `leftovers` says what to do with it.
        """
        statuses = yield from self._read_shards()
        layout = self._layout
        if not layout.version and self._to == 1:
            return 1
        is_begun = layout.is_changing or (bool(layout.phase) and layout.shards == self._to)
        former = layout.former if is_begun else layout.shards
        is_new = not (layout.is_changing or (is_begun and allow_former))
        if is_new:
            yield from self._check_beginning(layout, allow_former=allow_former)
            if leftovers is None:
                self._reject_leftovers(statuses)
        else:
            self._reject_other_change(layout)
        yield from self._record_replicas(max(len(statuses), self._to))
        if is_new:
            yield from self._finish_previous_change(statuses, discard=leftovers == "discard")
            layout = Layout(self._to, layout.shards, "listing", layout.version + 1)
        while True:
            layout = yield from self._announce(layout, max(former, self._to))
            following = layout._replace(version=layout.version + 1)
            try:
                if layout.phase == "listing":
                    yield from self._wait_for_workers()
                    yield from self._list()
                    layout = following._replace(phase="moving")
                elif layout.phase == "moving":
                    yield from self._move()
                    layout = following._replace(phase="moved")
                elif layout.phase and not (allow_former and layout.former != self._to):
                    layout = following._replace(phase="", former=0)
                else:
                    yield calls.replicated(self._shards.prefix(0), clear=True)
                    return former
            except _Overtaken:
                continue

    def paused_groups(self) -> Flow[tuple[list[str], list[int]]]:
        """Return the groups that wait for the move to resume, and the shards that gave no reply."""
        groups, unavailable = set[str](), []
        for shard in range(max(self._layout.in_use, self._to)):
            cursor = ""
            try:
                while cursor != "0":
                    call = calls.move_status(self._shards.prefix(shard), cursor or "0")
                    status = yield dataclasses.replace(call, patient=False)
                    groups.update(status.paused)
                    cursor = status.cursor
            except GroupQueueError:
                unavailable.append(shard)
        return sorted(groups), unavailable

    def _read_shards(self) -> Flow[list[calls.MoveStatus]]:
        """Adopt the newest layout of any shard, since shard 0 may have lost it in a failover."""
        statuses: list[calls.MoveStatus] = []
        while len(statuses) < max(self._layout.shards, self._layout.former, self._to):
            statuses.append((yield calls.move_status(self._shards.prefix(len(statuses)))))
            if statuses[-1].layout.version > self._layout.version:
                self._layout = statuses[-1].layout
            if not self._layout.version:
                break  # The queue has never used another shard.
        return statuses

    def _record_replicas(self, shards: int) -> Flow[None]:
        found = [shard for shard in range(shards) if self._has_replicas(self._shards.prefix(shard))]
        self._replicated = set(found)
        self._replicated = yield self._confirmed(calls.replicated(self._shards.prefix(0), found))

    def _has_leftovers(self, shard: int, status: calls.MoveStatus) -> bool:
        is_reused = status.layout.version > 0 and self._layout.shards <= shard < self._to
        return is_reused and any((status.groups, status.scheduled, status.dead_letters))

    def _reject_leftovers(self, statuses: Sequence[calls.MoveStatus]) -> None:
        found = [
            f"{self._shards.prefix(shard)} (groups: {status.groups:,}, scheduled messages:"
            f" {status.scheduled:,}, dead letters: {status.dead_letters:,})"
            for shard, status in enumerate(statuses)
            if self._has_leftovers(shard, status)
        ]
        if found:
            raise InvalidArgument(
                f"retired shards still hold data: {', '.join(found)}. These are usually stale"
                " copies from a failover during an earlier change. Add `--leftovers discard` to"
                " delete them, or `--leftovers keep` to deliver them"
            )

    def _finish_previous_change(
        self, statuses: Sequence[calls.MoveStatus], *, discard: bool
    ) -> Flow[None]:
        """Bring retired shards up to date before workers can claim from them again."""
        stored = self._layout.stored
        for shard, status in enumerate(statuses):
            prefix = self._shards.prefix(shard)
            if 0 < status.layout.version < self._layout.version:
                yield self._confirmed(calls.layout(prefix, stored))
            if discard and self._has_leftovers(shard, status):
                cursor = ""
                while cursor := (
                    yield self._confirmed(calls.clear_retired(prefix, stored, cursor))
                ):
                    self._tell(f"deleting the leftovers of shard {shard}")

    def _reject_other_change(self, layout: Layout) -> None:
        if layout.shards != self._to:
            raise InvalidArgument(
                f"a change to {layout.shards} shards is under way: finish it first with"
                f" `{self._shards.command_for(layout.shards)}`"
            )

    def _check_beginning(self, layout: Layout, *, allow_former: bool) -> Flow[None]:
        if allow_former and layout.former not in (0, layout.shards, self._to):
            raise InvalidArgument(
                f"processes may still have SHARDS {layout.former}, and would be refused: go back by"
                f" `{self._shards.command_for(layout.former)}`, or, once all have SHARDS"
                f" {layout.shards}, run"
                f" `{self._shards.command_for(layout.shards, allow_former=False)}`"
            )
        for job in (yield read_jobs(self._shards.prefix(0))).jobs:
            if job.state in ("waiting", "running"):
                raise InvalidArgument(f"job {job.id} is open: let it end, or stop it, first")

    def _announce(self, layout: Layout, shards: int) -> Flow[Layout]:
        """Tell all shards a layout; the first one decides if two runs disagree."""
        layout = yield self._confirmed(calls.layout(self._shards.prefix(0), layout.stored))
        self._reject_other_change(layout)
        for shard in range(1, shards):
            found = yield self._confirmed(calls.layout(self._shards.prefix(shard), layout.stored))
            is_tied = found != layout and found.version == layout.version
            if is_tied and found.phase == layout.phase == "listing":
                # Shard 0 lost the start of another change in a failover. Nothing has moved yet.
                newer = layout._replace(version=layout.version + 1)
                return (yield from self._announce(newer, shards))
        self._shards.layout = self._layout = layout
        return layout

    def _wait_for_workers(self) -> Flow[None]:
        lagging = partial(calls.lagging, shards=self._to)
        while workers := (yield from self._at(0, lagging, confirm=False)):
            self._tell(
                f"waiting for workers to learn of it: {len(workers):,}, such as {workers[0]}"
            )
            yield 5 * PAUSE_SECONDS

    def _list(self) -> Flow[None]:
        # Also the new ones, where an earlier change may have left keys.
        shards = range(self._layout.in_use)
        last_token, shared, is_complete = 0, set[tuple[bytes, ...]](), False
        while not is_complete:
            for shard in shards:
                last_token = max(last_token, (yield from self._list_shard(shard, shared)))
            is_complete = True
            for shard in shards:
                if shard < self._to:
                    # For groups that have no messages now, and so are in no parcel.
                    yield from self._at(
                        shard, partial(calls.unpack, words=(2, "token", last_token))
                    )
                # One wait covers all pages, unless a failover has lost some.
                is_complete &= not (yield from self._at(shard, calls.leavers)).cursor

    def _list_shard(self, shard: int, shared: set[tuple[bytes, ...]]) -> Flow[int]:
        """List the groups that leave a shard; return its last fencing token."""
        self._tell(f"listing the groups of shard {shard}")
        cursor = ""
        while True:
            read_page = partial(calls.leavers, cursor=cursor)
            page = yield from self._at(shard, read_page, confirm=False)
            if page.rows and shard in self._replicated:
                # A copied dedup key or outbox id must not outlive the message that it stands for.
                page = yield from self._at(shard, read_page)
            if not (cursor := page.cursor):
                return page.last_token
            yield from self._share([row for row in page.rows if row not in shared], but=shard)
            shared.update(row for row in page.rows if row[0] == b"relayed")

    def _seal(self, shard: int) -> Flow[None]:
        prepare, commit = partial(calls.seal, commit=False), partial(calls.seal, commit=True)
        while not ((yield from self._at(shard, prepare)) and (yield from self._at(shard, commit))):
            yield from self._list()

    def _share(self, rows: Sequence[Sequence[Argument]], *, but: int) -> Flow[None]:
        for chunk in calls.chunked(rows, ROWS_PER_CALL):
            words = [word for row in chunk for word in (len(row), *row)]
            for shard in range(self._to):
                if shard != but:
                    yield from self._at(shard, partial(calls.unpack, words=words))

    def _move(self) -> Flow[None]:
        for shard in range(self._layout.in_use):
            yield from self._seal(shard)
        # Busy groups come last, or they would stand still while all others move.
        senders, holds = list(range(self._layout.in_use)), False
        while senders:
            for shard in list(senders):
                if not (yield from self._send_from(shard, holds=holds)):
                    senders.remove(shard)
            if senders and holds:
                self._tell(f"waiting for handlers that run in shard {senders[0]}; `stats` has them")
                yield PAUSE_SECONDS
            holds = True

    def _send_from(self, shard: int, *, holds: bool) -> Flow[int]:
        """Deliver a shard's parcels; return how many groups are left, as they are leased."""
        delivered = passed = 0
        pack = partial(calls.pack, holds=holds, replicated=shard in self._replicated)
        while True:
            parcel = yield from self._at(shard, partial(pack, delivered=delivered, passed=passed))
            if parcel.groups_left < 0:
                yield from self._seal(shard)
            elif parcel.words:
                self._tell(f"groups still to leave shard {shard}: {parcel.groups_left:,}")
                give = partial(calls.unpack, words=parcel.words, sender=shard, number=parcel.number)
                if (yield from self._at(parcel.target, give)):
                    delivered = parcel.number
            elif (passed := passed + parcel.leased) >= parcel.groups_left:
                return parcel.groups_left

    def _at(
        self, shard: int, make: Callable[[str], ScriptCall[T]], *, confirm: bool = True
    ) -> Flow[T]:
        """Make a call, but only in the phase that it is for."""

        def in_phase(prefix: str) -> ScriptCall[T]:
            if self._shards.layout != self._layout:
                raise _Overtaken
            return self._confirmed(make(prefix)) if confirm else make(prefix)

        return self._shards.at(shard, in_phase)

    def _confirmed(self, call: ScriptCall[T]) -> ScriptCall[T]:
        """Make a call wait for replicas if its shard has any."""
        has_replicas = self._shards.number(call.prefix) in self._replicated
        return dataclasses.replace(call, replicas=int(has_replicas))
